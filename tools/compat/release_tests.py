"""Runs the test programs that tools/release-tests has built, and compares with what is expected.

    release_tests.py EXPECTED DIRECTORY... -- [FILTER...]

A test's name is its package's folder, its program and its path, as in `gabiond/it::cli::help`.
A filter is any part of `RELEASE: NAME`.
"""

import json
import re
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path

# These run none of this tree's programs.
LIBRARY_TESTS = ("docs", "no_allocation")
SUMMARY = re.compile(r"^test result: \w+\. (\d+) passed; (\d+) failed;", re.MULTILINE)


@dataclass
class Program:
    path: Path
    package: Path
    name: str

    def listed(self, *options: str) -> set[str]:
        lines = subprocess.check_output([self.path, "--list", *options], text=True).splitlines()
        return {f"{self.name}::{line.removesuffix(': test')}"
                for line in lines if line.endswith(": test")}

    def tests(self) -> set[str]:
        """Those that are not ignored."""
        found = self.listed()
        if not found:
            sys.exit(f"{self.path} lists no tests")
        return found - self.listed("--ignored")

    def run(self, tests: set[str], log: Path) -> set[str]:
        """Returns the tests that failed."""
        names = [test.removeprefix(f"{self.name}::") for test in tests]
        with log.open("w") as file:
            subprocess.run([self.path, "--exact", *names], cwd=self.package, stdout=file,
                           check=False)
        output = log.read_text(errors="replace")
        return {f"{self.name}::{test}" for test in failures(output, len(tests), log)}


def failures(output: str, count: int, log: Path) -> list[str]:
    """The failed tests in the output of a program that was to run `count` tests."""
    summaries = list(SUMMARY.finditer(output))
    if not summaries:
        sys.exit(f"the test program ended early: see {log}")
    summary = summaries[-1]
    passed, failed = map(int, summary.groups())
    if passed + failed != count:
        sys.exit(f"{passed + failed} of {count} tests ran: see {log}")
    if failed == 0:
        return []
    return output[:summary.start()].split()[-failed:]


def programs(directory: Path) -> list[Program]:
    found = []
    for line in (directory / "artifacts.json").read_text().splitlines():
        artifact = json.loads(line)
        if artifact["reason"] != "compiler-artifact" or artifact["target"]["kind"] != ["test"]:
            continue
        name = artifact["target"]["name"]
        package = Path(artifact["manifest_path"]).parent
        if name not in LIBRARY_TESTS:
            found.append(Program(Path(artifact["executable"]), package, f"{package.name}/{name}"))
    return sorted(found, key=lambda program: program.name)


def problems(listed: set[str], expected: set[str], existing: set[str], ran: set[str],
             failed: set[str]) -> list[str]:
    """`expected` are the listed tests that must fail."""
    found = [f"{test} fails" for test in failed - expected]
    found += [f"{test} passes; remove it from the list" for test in expected & ran - failed]
    found += [f"{test} is listed, but does not exist" for test in listed - existing]
    return sorted(found)


def check(directory: Path, lists: dict[str, dict[str, str]], filters: list[str]) -> list[str]:
    corrected = set(lists.get("corrected", {}))
    skipped = set(lists.get("skipped", {}))
    existing: set[str] = set()
    ran: set[str] = set()
    failed: set[str] = set()
    for program in programs(directory):
        tests = program.tests()
        existing |= tests
        selected = tests - skipped
        if filters:
            selected = {test for test in selected
                        if any(part in f"{directory.name}: {test}" for part in filters)}
        if not selected:
            continue
        log = directory / f"{program.name.replace('/', '-')}.log"
        failing = program.run(selected, log)
        print(f"{directory.name} {program.name}: {len(selected - failing)} passed, "
              f"{len(failing & corrected)} failed as listed, {len(failing - corrected)} failed; "
              f"see {log}", flush=True)
        ran |= selected
        failed |= failing
    return problems(corrected | skipped, corrected, existing, ran, failed)


def main(arguments: list[str]) -> int:
    end = arguments.index("--")
    expected, *directories = map(Path, arguments[:end])
    lists = tomllib.loads(expected.read_text())
    names = {directory.name for directory in directories}
    found = [f"{name} is no release whose tests run" for name in lists.keys() - names]
    for directory in directories:
        own = check(directory, lists.get(directory.name, {}), arguments[end + 1:])
        found += [f"{directory.name}: {problem}" for problem in own]
    for problem in found:
        print(problem)
    if found:
        print(f"Restore the released behaviour. Only if that was wrong, say so in {expected}")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
