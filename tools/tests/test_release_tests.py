"""tools/compat/release_tests.py, with a script in the place of a release's test program."""

import json
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

RUNNER = Path(__file__).resolve().parents[1] / "compat/release_tests.py"
PROGRAM = """
import sys
arguments = sys.argv[1:]
if arguments[0] == "--list":
    names = ["slow"] if "--ignored" in arguments else ["good", "bad", "crash", "slow"]
    print("".join(f"{name}: test\\n" for name in names))
elif "crash" not in arguments:
    failed = arguments.count("bad")
    print("failures:\\n    bad\\n" * failed)
    print(f"test result: done. {len(arguments) - 1 - failed} passed; {failed} failed; 0 ignored")
"""
NO_CRASH = '[r1.skipped]\n"p/it::crash" = "why"\n'


def run(listed: str) -> tuple[int, str]:
    with tempfile.TemporaryDirectory() as scratch:
        release = Path(scratch, "r1")
        (release / "p").mkdir(parents=True)
        program = release / "it"
        program.write_text(f"#!{sys.executable}\n{PROGRAM}")
        program.chmod(0o755)
        (release / "artifacts.json").write_text(json.dumps({
            "reason": "compiler-artifact", "target": {"kind": ["test"], "name": "it"},
            "manifest_path": str(release / "p/Cargo.toml"), "executable": str(program)}))
        (release / "list.toml").write_text(listed)
        result = subprocess.run([sys.executable, RUNNER, release / "list.toml", release, "--"],
                                capture_output=True, text=True, check=False)
        return result.returncode, result.stdout + result.stderr


def corrected(*names: str) -> str:
    return NO_CRASH + "[r1.corrected]\n" + "".join(f'"p/it::{name}" = "why"\n' for name in names)


class TheList(unittest.TestCase):
    def refused(self, listed: str, words: str) -> None:
        status, output = run(listed)
        self.assertEqual(status, 1, output)
        self.assertIn(words, output)

    def test_a_listed_failure_is_accepted(self) -> None:
        status, output = run(corrected("bad"))
        self.assertEqual(status, 0, output)
        self.assertIn("1 passed, 1 failed as listed, 0 failed", output)

    def test_another_failure_is_not(self) -> None:
        self.refused(corrected(), "p/it::bad fails")

    def test_a_listed_test_must_fail(self) -> None:
        self.refused(corrected("bad", "good"), "p/it::good passes")

    def test_a_listed_test_must_exist_and_not_be_ignored(self) -> None:
        for name in ("gone", "slow"):
            self.refused(corrected("bad", name), f"p/it::{name} is listed, but does not exist")

    def test_a_listed_release_must_exist(self) -> None:
        self.refused(corrected("bad") + "[r2.corrected]\n", "r2 is no release")

    def test_a_program_that_ends_early_fails_the_run(self) -> None:
        self.refused('[r1.corrected]\n"p/it::bad" = "why"\n', "ended early")
