"""Checks that members of two architectures share their counts and read each other's state files.

Usage: mixed_architectures_test.py NATIVE FOREIGN
Both are directories with gabiond and libgabion_nginx.so. FOREIGN also has its own nginx.
"""

import contextlib
import json
import os
import sys
import tempfile
from pathlib import Path

from rolling_upgrade import Gabiond, Nginx, Rollout, wait_for_agreement

NATIVE, FOREIGN = (Path(argument).resolve() for argument in sys.argv[1:])


class SavingGabiond(Gabiond):
    def __str__(self):
        return self.directory.name

    def configure(self, build, peers):
        command = super().configure(build, peers)
        path = self.directory / "gabiond.yaml"
        config = json.loads(path.read_text())
        config["storage"]["state_file"] = str(self.directory / "state")
        path.write_text(json.dumps(config))
        return command


class SavingNginx(Nginx):
    def __str__(self):
        return self.directory.name

    def configure(self, build, peers):
        nginx, *arguments = super().configure(build, peers)
        path = self.directory / "nginx.conf"
        saving = f"user root; http {{ gabion_state_file {self.directory}/state;"
        path.write_text(path.read_text().replace("http {", saving))
        return [build / "nginx" if build == FOREIGN else nginx, *arguments]


def check(members, builds):
    peers = [member.gossip for member in members]
    for member, build in zip(members, builds, strict=True):
        member.start(build, peers)
    for member in members:
        member.wait_until_up()
    rollout = Rollout(members)
    rollout.verify()

    # A probe costs a hit, so each member gets counters that no other will probe.
    saved = {member: rollout.new_counters("saved") for member in members}
    for member, counters in saved.items():
        for counter in counters * 50:
            counter.hit(member)
    for member in members:
        member.stop()
    for member, build in zip(members, builds, strict=True):
        member.start(FOREIGN if build == NATIVE else NATIVE, [member.gossip])
        member.wait_until_up()
        wait_for_agreement(member, saved[member])
        member.stop()
        print(f"{member}: the other architecture has read its state file", flush=True)


def main():
    with contextlib.ExitStack() as cleanup:
        root = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="gabion-mixed-")))
        (root / "keys").write_text(f"1:{os.urandom(32).hex()}\n")
        members = [
            kind(root / f"{architecture}-{name}", cleanup)
            for name, kind in (("gabiond", SavingGabiond), ("nginx", SavingNginx))
            for architecture in ("native", "foreign")
        ]
        try:
            check(members, [NATIVE, FOREIGN] * 2)
        except Exception:
            for log in sorted(root.glob("*/log")):
                print(f"--- {log.parent.name}\n{log.read_text()[-3000:]}", file=sys.stderr)
            raise


if __name__ == "__main__":
    main()
