"""tools/suite and tools/check, run as a contributor runs them."""

import shutil
import subprocess
import tempfile
import tomllib
import unittest
from fnmatch import fnmatchcase
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TABLE = tomllib.loads((ROOT / "tools/suites.toml").read_text())


def run(root, *command):
    return subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)


class TheTable(unittest.TestCase):
    def test_each_suite_has_a_script_and_each_script_a_suite(self):
        scripts = {path.name for path in (ROOT / "tools/suites").iterdir() if not path.suffix}
        self.assertEqual(scripts, set(TABLE))

    def test_each_path_matches_a_file(self):
        skipped = {".git", ".cache", "target", "node_modules"}
        files, folders = [], [ROOT]
        while folders:
            for path in folders.pop().iterdir():
                if path.is_file():
                    files.append(str(path.relative_to(ROOT)))
                elif path.name not in skipped and not path.is_symlink():
                    folders.append(path)
        for name, suite in TABLE.items():
            for pattern in suite["paths"]:
                self.assertTrue(any(fnmatchcase(f, pattern) for f in files), f"{name}: {pattern}")


class UnknownNames(unittest.TestCase):
    def test_an_unknown_suite_lists_the_known_ones_and_runs_none(self):
        done = run(ROOT, "tools/suite", "embedding", "bazle")
        self.assertEqual((done.returncode, done.stdout), (2, ""))
        for part in ["no suite bazle", *TABLE]:
            self.assertIn(part, done.stderr)

    def test_an_unknown_crate_lists_the_known_ones(self):
        done = run(ROOT, "tools/check", "gabion-nod")
        self.assertEqual(done.returncode, 2)
        for part in ["no crate gabion-nod", " gabion-node ", " gabion-server ", "gabion-envoy-e2e"]:
            self.assertIn(part, done.stderr)


class ASmallRepository(unittest.TestCase):
    """The suite `bad` fails and `good` passes. Each is needed by the folder of its name."""

    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        table = ""
        for name, status in [("bad", 1), ("good", 0)]:
            table += f'[{name}]\nabout = ""\npaths = ["{name}/*"]\n'
            self.write(f"tools/suites/{name}", f"#!/bin/sh\necho ran {name}; exit {status}\n")
            (self.root / "tools/suites" / name).chmod(0o755)
        self.write("tools/suites.toml", table)
        shutil.copy(ROOT / "tools/suite", self.root / "tools")
        self.git("init", "--initial-branch", "main")
        self.commit("README.md")

    def write(self, path, text="text"):
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(text)

    def git(self, *words):
        settings = ["user.name=a", "user.email=a@example.com", "commit.gpgsign=false"]
        done = run(self.root, "git", *(w for s in settings for w in ("-c", s)), *words)
        self.assertEqual(done.returncode, 0, done.stderr)

    def commit(self, path):
        self.write(path)
        self.git("add", "--all")
        self.git("commit", "--message", path)

    def needed(self, commits):
        done = run(self.root, "tools/suite", "--for", commits, "--dry-run")
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout.split()

    def test_a_range_needs_the_suites_of_its_own_commits(self):
        self.git("branch", "topic")
        self.commit("bad/a")
        self.git("switch", "topic")
        self.commit("good/deep/ü b")
        self.commit("bad/notes.md")
        self.assertEqual(self.needed("main..HEAD"), ["good"])
        self.assertEqual(self.needed("HEAD~1..HEAD"), [])

    def test_a_single_commit_includes_uncommitted_work_and_both_ends_of_a_move(self):
        self.commit("bad/a")
        self.write("good/new")
        self.assertEqual(self.needed("HEAD"), ["good"])
        self.git("mv", "bad/a", "elsewhere")
        self.assertEqual(self.needed("HEAD"), ["bad", "good"])

    def test_markdown_needs_only_a_suite_that_names_it(self):
        table = (self.root / "tools/suites.toml").read_text()
        self.write("tools/suites.toml", table.replace("good/*", "*.md"))
        self.write("bad/notes.md")
        self.assertEqual(self.needed("HEAD"), ["good"])

    def test_a_suite_is_needed_by_its_own_script(self):
        self.write("tools/suites/good", "#!/bin/sh\n")
        self.assertEqual(self.needed("HEAD"), ["good"])

    def test_an_unknown_commit_is_an_error(self):
        for commits in ["nowhere..HEAD", "README.md"]:
            done = run(self.root, "tools/suite", "--for", commits)
            self.assertEqual((done.returncode, done.stdout), (1, ""))

    def test_a_failure_fails_the_run_but_does_not_stop_it(self):
        done = run(self.root, "tools/suite", "--all")
        self.assertEqual(done.returncode, 1)
        for part in ["ran bad", "ran good", "suite bad: FAILED", "suite good: passed"]:
            self.assertIn(part, done.stdout)
        self.assertEqual(run(self.root, "tools/suite", "good").returncode, 0)
