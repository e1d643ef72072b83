"""Checks that gabiond shares small limits with the last release, and that neither reports a fault.

Usage: small_limit_upgrade.py OLD NEW (keyed | keyless)
OLD and NEW are directories with gabiond. The rules have no pace, so only NEW makes them exact.
"""

import contextlib
import json
import sys
import time
from pathlib import Path
from typing import Any

from rolling_upgrade import (
    TIMEOUT_S,
    Gabiond,
    cluster_directory,
    fetch,
    logs_on_failure,
    reserve_port,
)

LIMIT = 4
RULES: dict[str, dict[str, Any]] = {
    "signups": {"rate": f"{LIMIT}r/y"},
    "guesses": {
        "rate": f"{LIMIT}r/y",
        "match": "request",
        "charge": {"after": "response", "status": [401]},
    },
}
# A member judges a peer's rules once their link has been up for a second.
WATCHED_S = 3


class Limiter(Gabiond):
    def rules(self) -> dict[str, dict[str, Any]]:
        return RULES

    def call(self, *descriptors: dict[str, str], hits: int = 1) -> dict[str, Any]:
        listed = [
            {"entries": [{"key": k, "value": v} for k, v in entries.items()], "hitsAddend": hits}
            for entries in descriptors
        ]
        body = json.dumps({"domain": "edge", "descriptors": listed})
        answer: dict[str, Any] = json.loads(fetch(self.port, "/json", body)[1])
        return answer

    def spend(self, rule: str, key: str) -> bool:
        """Whether a request is admitted. Under a rule with `charge`, it then fails."""
        is_attempt = "charge" in RULES[rule]
        promise = [{"gabion_will_report": "status"}] if is_attempt else []
        if self.call({rule: key}, *promise)["overallCode"] != "OK":
            return False
        if is_attempt:
            self.call({rule: key, "status": "401"})
        return True

    def remaining(self, rule: str, key: str) -> int:
        return int(self.call({rule: key}, hits=0)["statuses"][0].get("limitRemaining", 0))

    def faults(self) -> list[str]:
        """The console's errors, and what it or the log says against the rules."""
        assert self.admin_port
        findings = json.loads(fetch(self.admin_port, "/ui/state")[1])[0]["findings"]
        warnings = [text for text in findings["warnings"] if any(rule in text for rule in RULES)]
        log = (self.directory / "log").read_text().splitlines()
        return [*findings["errors"], *warnings, *(line for line in log if "limit_differs" in line)]


def check_counts(members: list[Limiter], rule: str) -> None:
    """The members take turns to use up one key, and each sees every hit of the other."""
    key = str(members[0])
    for spent in range(1, LIMIT + 1):
        spender = members[(spent - 1) % len(members)]
        assert spender.spend(rule, key), f"the {spender} denies hit {spent} of {rule}"
        deadline = time.monotonic() + TIMEOUT_S
        for member in members:
            while (remaining := member.remaining(rule, key)) != LIMIT - spent:
                assert remaining > LIMIT - spent, f"the {member} counts too much of {rule}"
                assert time.monotonic() < deadline, f"the {member} lacks hit {spent} of {rule}"
                time.sleep(0.05)
    for member in members:
        assert not member.spend(rule, key), f"the {member} exceeds {rule}"


def check_no_fault(members: list[Limiter]) -> None:
    end = time.monotonic() + WATCHED_S
    while time.monotonic() < end:
        time.sleep(0.25)
        for member in members:
            faults = member.faults()
            assert not faults, f"the {member} reports {faults}"


def main(builds: list[Path], cluster: str) -> None:
    with contextlib.ExitStack() as cleanup:
        root = cluster_directory(cleanup, cluster)
        old, new = members = [Limiter(root / f"gabiond{n}", cleanup) for n in (1, 2)]
        new.is_new = True
        with logs_on_failure(root):
            for member, build in zip(members, builds, strict=True):
                member.admin_port = reserve_port(cleanup)
                member.start(build, [peer.gossip for peer in members])
                member.wait_until_up()
            for rule in RULES:
                check_counts([old, new], rule)
                check_counts([new, old], rule)
            check_no_fault(members)
            print(f"the {old} and the {new} share small limits, and report no fault", flush=True)


if __name__ == "__main__":
    if sys.argv[3:] not in (["keyed"], ["keyless"]):
        sys.exit(__doc__)
    main([Path(directory).resolve() for directory in sys.argv[1:3]], sys.argv[3])
