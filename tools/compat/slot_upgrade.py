"""Checks that gabiond shares slots and reservations with the last release.

Usage: slot_upgrade.py OLD NEW (keyed | keyless)
OLD and NEW are directories with gabiond. Each member releases the slot ids that the other issued.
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
)

TOKENS = 10_000


class Holder(Gabiond):
    def rules(self) -> dict[str, dict[str, Any]]:
        return {
            "parallel": {"concurrency": 1},
            "tokens": {"rate": f"{TOKENS}r/y", "reserve": True},
        }

    def call(self, name: str, value: str, hits: int = 1) -> dict[str, Any]:
        descriptor = {"entries": [{"key": name, "value": value}], "hitsAddend": hits}
        body = json.dumps({"domain": "edge", "descriptors": [descriptor]})
        answer: dict[str, Any] = json.loads(fetch(self.port, "/json", body)[1])
        return answer

    def take(self, rule: str, key: str, hits: int = 1) -> str:
        return str(self.call(rule, key, hits)["dynamicMetadata"]["slot"])

    def release(self, slot: str, cost: int = 0) -> None:
        self.call("gabion_slot", slot, cost)

    def fits(self, rule: str, key: str, hits: int) -> bool:
        """Whether a request is admitted. It ends at once, and costs nothing."""
        answer = self.call(rule, key, hits)
        if slot := answer.get("dynamicMetadata", {}).get("slot"):
            self.release(slot)
        return bool(answer["overallCode"] == "OK")


def wait_until(fits: bool, members: list[Holder], rule: str, key: str, hits: int = 1) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    for member in members:
        while member.fits(rule, key, hits) != fits:
            assert time.monotonic() < deadline, f"the {member} misjudges {hits} of {rule}"
            time.sleep(0.05)


def check(issuer: Holder, other: Holder) -> None:
    both, key = [issuer, other], str(issuer)
    slots = [issuer.take("parallel", key), issuer.take("tokens", key, 4_000)]
    wait_until(False, both, "parallel", key)
    wait_until(False, both, "tokens", key, TOKENS - 4_000 + 1)
    for _ in range(2):
        for slot in slots:
            other.release(slot, 900)
        wait_until(True, both, "parallel", key)
        wait_until(True, both, "tokens", key, TOKENS - 900)
        wait_until(False, both, "tokens", key, TOKENS - 900 + 1)
    print(f"the {other} released the slots of the {issuer}, once", flush=True)


def main(builds: list[Path], cluster: str) -> None:
    with contextlib.ExitStack() as cleanup:
        root = cluster_directory(cleanup, cluster)
        old, new = members = [Holder(root / f"gabiond{n}", cleanup) for n in (1, 2)]
        new.is_new = True
        with logs_on_failure(root):
            for member, build in zip(members, builds, strict=True):
                member.start(build, [peer.gossip for peer in members])
                member.wait_until_up()
            check(old, new)
            check(new, old)


if __name__ == "__main__":
    if sys.argv[3:] not in (["keyed"], ["keyless"]):
        sys.exit(__doc__)
    main([Path(directory).resolve() for directory in sys.argv[1:3]], sys.argv[3])
