"""Has a release's gabiond write the files that every later release must be able to open.

Usage: store_release.py NAME GABIOND

The files go to rust/gabiond/tests/stored/NAME, with one folder for each case below. A folder holds
what an operator has on disk after a clean stop, and `answers.txt`, which says what a member must
answer once it has opened the folder. rust/gabiond/tests/it/operate/stored.rs describes and checks
those answers. They follow from the requests sent here, and are not copied from the release's
replies, except for the keys that a flag's percentage selects.
"""

import contextlib
import http.server
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

STORED = Path(__file__).resolve().parents[2] / "rust/gabiond/tests/stored"
# The releases that lack something which a case uses, oldest first. Any other name is newer.
EARLY_RELEASES = ["0.1.0", "b706ed4", "0.2.0", "0.3.0", "0.4.0"]
TIMEOUT_S = 60
DAY_S = 86_400
# The folder is opened this long after it was written, when a window of a minute has ended.
PAUSE_S = 120
# The names of a lookup's files depend on this path, which is the same in any folder.
CONFIG_PATH = "/proc/self/cwd/gabiond.yaml"
TOKEN = "the-token-of-the-stored-folders"
LISTENERS = """envoy_bind: 127.0.0.1:0
admin_bind: 127.0.0.1:0
json_bind: 127.0.0.1:0
admin_token_file: admin.token
"""
STORAGE = "storage: {table_bytes: 2m}\n"
STORAGE_WITH_STATE = "storage: {table_bytes: 2m, state_file: state}\n"
GOSSIP = "gossip:\n  bind: 127.0.0.1:0\n  cluster_id: stored\n"
KEY_FILES = "  auth_key_file: gossip.keys\n  key_secret_file: counters.secret\n"
PLANS = """attributes:
  plan: {lookup: {from: user, SOURCE}}
limits:
- {name: calls, domain: d, match: request, descriptors: [{key: user}], rate: 10r/mo,
   window: calendar_month, tiers: {by: plan, rates: {pro: 1000r/mo}}}
"""
PLANS_FROM_FILE = PLANS.replace("SOURCE", "file: plans.txt")
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def wait_for(what: str, is_done: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited in vain for {what}")
        time.sleep(0.05)


class Folder:
    """One case's files, the member that writes them, and the answers that they must give."""

    def __init__(self, release: str, gabiond: Path, path: Path) -> None:
        self.release = release
        self.gabiond = gabiond
        self.path = path
        self.ports: dict[str, str] = {}
        self.answers: list[str] = []
        self.opened_after_s = PAUSE_S
        self.write("admin.token", TOKEN + "\n")

    def is_at_least(self, release: str) -> bool:
        order = [*EARLY_RELEASES, "0.5.0"]
        return self.release not in order or order.index(self.release) >= order.index(release)

    def write(self, name: str, text: str) -> None:
        unfinished = self.path / "unfinished"
        unfinished.touch(mode=0o600)
        unfinished.write_text(text)
        unfinished.rename(self.path / name)

    def write_plans(self, *customers: str) -> None:
        self.write("plans.txt", "".join(f"{customer} pro\n" for customer in customers))

    def has(self, pattern: str) -> bool:
        return any(self.path.glob(pattern))

    @contextlib.contextmanager
    def running(self, config: str) -> Iterator[None]:
        self.write("gabiond.yaml", LISTENERS + config)
        ports = self.path / "ports.json"
        command = [str(self.gabiond), CONFIG_PATH, "--ports-file", str(ports)]
        environment = {"STATE_DIRECTORY": str(self.path)}
        with subprocess.Popen(command, cwd=self.path, env=environment) as process:
            try:
                wait_for("the start", lambda: ports.exists() or process.poll() is not None)
                self.ports = json.loads(ports.read_text())
                wait_for("readiness", lambda: self.send("admin", "/readyz")[0] == 200)
                yield
            finally:
                process.terminate()
        assert process.returncode == 0, "gabiond did not stop cleanly"
        ports.unlink(missing_ok=True)

    def send(self, port: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        headers = {"Authorization": f"Bearer {TOKEN}"}
        request = urllib.request.Request(f"http://{self.ports[port]}{path}", body, headers)
        try:
            with OPENER.open(request, timeout=TIMEOUT_S) as response:
                return response.status, response.read()
        except urllib.error.HTTPError as error:
            return error.code, error.read()

    def post(self, path: str) -> None:
        status, body = self.send("admin", path, b"")
        assert status == 200, f"{path}: {body!r}"

    def lookup(self) -> Any:
        return json.loads(self.send("admin", "/snapshot")[1])["lookups"][0]

    def call(self, entry: str, hits: int = 1, **fields: object) -> Any:
        key, value = entry.split("=")
        descriptor = {"entries": [{"key": key, "value": value}], **fields}
        request = {"domain": "d", "descriptors": [descriptor], "hitsAddend": hits}
        return json.loads(self.send("json", "/json", json.dumps(request).encode())[1])

    def spend(self, entry: str, hits: int, **fields: object) -> None:
        assert self.call(entry, hits, **fields)["overallCode"] == "OK", entry

    def about(self, comment: str) -> None:
        self.answers.append(f"\n# {comment}")

    def expect(self, call: str, statuses: str) -> None:
        self.answers.append(f"call d {call} => {statuses}")

    def expect_page(self, path: str, **fields: object) -> None:
        self.answers.append(f"get {path} => {json.dumps(fields)}")

    def expect_export(self, used: dict[str, int], **fields: object) -> None:
        rows = [{"key": key, "used": hits} for key, hits in used.items()]
        self.expect_page("/usage?lookup=plan", usage=rows, **fields)


def rule(name: str, options: str) -> str:
    return f"- {{name: {name}, domain: d, descriptors: [{{key: {name}}}], {options}}}\n"


def limits(folder: Folder) -> str:
    text = 'flags: {declared: {default: 50%}, chosen: {default: off}}\nlimits:\n'
    text += rule("fixed", "rate: 100r/d")
    text += rule("sliding", "rate: 100r/d, bucket: 6h")
    text += rule("bucket", "rate: 1r/d, burst: 100")
    text += rule("cleared", "rate: 100r/d")
    text += rule("declared", "rate: 100r/d, if_flag: declared")
    text += rule("chosen", "rate: 100r/d, if_flag: chosen")
    if folder.is_at_least("b706ed4"):
        text += rule("monthly", "rate: 100r/mo, window: calendar_month")
    if folder.is_at_least("0.2.0"):
        text += rule("guarded", "rate: 1r/m, ban: 1d")
        text += rule("large", "rate: 10000000000r/d")
    if folder.is_at_least("0.3.0"):
        text += rule("parallel", "concurrency: 1, expiry: 1h")
        text += rule("tokens", "rate: 10000r/d, reserve: true, expiry: 1h")
    return text


def note_selection(folder: Folder, flag: str) -> None:
    """Expects the flag's percentage to select the keys that it selects now."""
    entries = [f"{flag}=k{n}" for n in range(12)]
    selected = ["currentLimit" in folder.call(entry)["statuses"][0] for entry in entries]
    assert any(selected) and not all(selected), f"{flag} must select some of the keys"
    left = 99 if folder.is_at_least("b706ed4") else 100
    folder.expect(
        " ".join(f"{entry}*0" for entry in entries),
        ", ".join(f"{flag} {left}" if is_selected else "- 0" for is_selected in selected),
    )


def store_counts(folder: Folder) -> None:
    folder.about("Counts")
    names = ["fixed", "sliding", "bucket", "monthly"]
    for hits, name in enumerate(names, start=7):
        folder.spend(f"{name}=ann", hits)
        folder.expect(f"{name}=ann*0 {name}=bob*0", f"{name} {100 - hits}, {name} 100")
    folder.spend("override=ann", 4, limit={"requestsPerUnit": 50, "unit": "DAY"})
    folder.expect("override=ann@50/DAY*0", "override:day 46")
    if folder.is_at_least("0.2.0"):
        for _ in range(2):
            folder.spend("large=ann", 4_000_000_000)
        folder.expect("large=ann*0", "large 2000000000")

    folder.about("Only the hits after the reset of a rule or a key")
    for entry, reset in [("cleared=ann", "cleared"), ("fixed=cat", "fixed&entry=fixed=cat")]:
        folder.spend(entry, 30)
        # Gossip has then seen the hits, so the file needs a record that cancels them.
        time.sleep(1)
        folder.post(f"/reset?limiter={reset}")
        folder.spend(entry, 2)
    folder.expect("cleared=ann*0 fixed=cat*0", "cleared 98, fixed 98")

    folder.about("A flag that was set to 40%")
    folder.post("/flags/chosen?value=40%25")
    note_selection(folder, "chosen")


def store_bans(folder: Folder) -> None:
    folder.about("An automatic ban, which outlasts its rule's window")
    wait_for("a denial", lambda: folder.call("guarded=ann")["overallCode"] != "OK")
    folder.expect("guarded=ann", "guarded 0 OVER")
    folder.expect("guarded=bob", "guarded 0")
    if not folder.is_at_least("0.3.0"):
        return

    folder.about("A manual ban and an exemption")
    folder.post("/ban?limiter=fixed&entry=fixed=eve&for=1d")
    folder.post("/exempt?limiter=fixed&entry=fixed=vip&for=1d")
    folder.expect("fixed=eve", "fixed 0 OVER")
    folder.expect("fixed=vip*500", "- 4294967295")
    if not folder.is_at_least("0.4.0"):
        return

    folder.about("The ban of a network, and its reason")
    folder.post("/ban?client=203.0.113.0/24&for=1d&reason=scraping&confirm=true")
    folder.expect_page("/bans", clients=[{"client": "203.0.113.0/24", "reason": "scraping"}])


def store_leases(folder: Folder) -> None:
    folder.about("Running requests hold a slot and a reservation until they are released")
    slot = folder.call("parallel=ann")["dynamicMetadata"]["slot"]
    reservation = folder.call("tokens=ann", 4_000)["dynamicMetadata"]["slot"]
    folder.expect("parallel=ann", "parallel 0 OVER")
    folder.expect("tokens=ann*0", "tokens 6000")
    folder.expect(f"gabion_slot={slot}", "- 0")
    folder.expect(f"gabion_slot={reservation}*900", "- 0")
    folder.expect("parallel=ann", "parallel 0")
    folder.expect("tokens=ann*0", "tokens 9100")


def member(folder: Folder, gossip: str) -> None:
    """The state file and the leases. `gossip` decides where the counter secret comes from."""
    if KEY_FILES in gossip:
        folder.write("gossip.keys", f"2:{'0123456789abcdef' * 4}\n1:{'fedcba9876543210' * 4}\n")
        folder.write("counters.secret", "00112233445566778899aabbccddeeff\n")
    has_state = folder.is_at_least("b706ed4")
    with folder.running((STORAGE_WITH_STATE if has_state else STORAGE) + gossip + limits(folder)):
        folder.about("A flag that the configuration sets to 50%")
        note_selection(folder, "declared")
        if has_state:
            store_counts(folder)
        else:
            folder.about("This release stores no counts, but its rules still apply")
            for name in ["fixed", "sliding", "bucket"]:
                folder.expect(f"{name}=ann*100", f"{name} 0")
                folder.expect(f"{name}=ann", f"{name} 0 OVER")
        if folder.is_at_least("0.2.0"):
            store_bans(folder)
        if folder.is_at_least("0.3.0"):
            store_leases(folder)


def departure(folder: Folder) -> None:
    folder.write_plans("acme", "globex")
    with folder.running(STORAGE_WITH_STATE + PLANS_FROM_FILE):
        folder.spend("user=acme", 7)
        folder.spend("user=globex", 2)
        folder.write_plans("acme")
        wait_for("the new list", lambda: folder.lookup()["keys"] == 1)
    shutil.rmtree(folder.path / "lookups")
    folder.about("Only the state file knows the customer who has left")
    folder.expect_export({"acme": 7, "globex": 2}, complete=True)


def names(folder: Folder) -> None:
    folder.write_plans("acme", "globex")
    with folder.running(STORAGE_WITH_STATE + PLANS_FROM_FILE):
        folder.spend("user=acme", 7)
        folder.spend("user=globex", 2)
    shutil.rmtree(folder.path / "lookups")
    folder.write_plans("acme")
    if folder.is_at_least("0.5.0"):
        folder.about("The state file names a customer who left while the member was stopped")
        folder.expect_export({"acme": 7, "globex": 2}, complete=True)
    else:
        folder.about("This release stores no names, but the file shows that the list has changed")
        folder.expect_export({"acme": 7}, complete=False, missing=[{"reason": "unlisted_keys"}])


def copy(folder: Folder) -> None:
    folder.write_plans("acme", "globex")
    with folder.running(STORAGE + PLANS_FROM_FILE):
        folder.spend("user=globex", 2)
        folder.write_plans("acme")
        wait_for("the new list", lambda: folder.lookup()["keys"] == 1)
    (folder.path / "plans.txt").unlink()
    folder.about("The list is gone, so only its copy knows the plans")
    folder.expect("user=acme", "calls 999")
    folder.expect("user=globex", "calls 9")
    if folder.is_at_least("0.4.0"):
        folder.about("Without a state file, the .former file knows the customer who has left")
        folder.expect_export({"acme": 1, "globex": 1})


def download(folder: Folder) -> None:
    folder.write_plans("acme")
    folder.write("source.token", "any\n")
    handler = partial(http.server.SimpleHTTPRequestHandler, directory=folder.path)
    with http.server.HTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/plans.txt"
        source = f"url: '{url}', token_file: source.token"
        with folder.running(STORAGE + PLANS.replace("SOURCE", source)):
            wait_for("the copy", lambda: folder.has("lookups/*.list"))
        server.shutdown()
    # Without its token, a member does not call the port, which another program may have by then.
    (folder.path / "source.token").unlink()
    (folder.path / "plans.txt").unlink()
    if folder.is_at_least("0.4.0"):
        for path in folder.path.glob("lookups/*.list"):
            path.unlink()
            path.with_suffix(".json").unlink()
        folder.about("Downloads fail and the copy is gone, so only the .body file knows the plans")
    else:
        folder.about("Downloads fail, so only the copy knows the plans")
    folder.expect("user=acme", "calls 999")
    folder.expect("user=globex", "calls 9")


def stale_list(folder: Folder) -> None:
    policy = """attributes:
  plan: {lookup: {from: key, column: org, file: plans.csv}}
limits:
- {name: calls, domain: d, match: request, descriptors: [{key: plan}], rate: 9r/d}
"""
    folder.write("plans.csv", "key,org\nk1,acme\n")
    with folder.running(STORAGE_WITH_STATE + policy):
        folder.spend("key=k1", 3)
        folder.write("plans.csv", 'key,org\nk1,acme\nk2,"globex\n')
        wait_for("the refusal", lambda: folder.lookup().get("error"))
        folder.spend("key=k2", 1)
        wait_for("the filter", lambda: folder.has("lookups/*.sought"))
    folder.write("plans.csv", "key,org\nk1,acme\nk2,globex\n")
    folder.opened_after_s = DAY_S
    folder.about("Only the .sought file knows that k2 called yesterday, while the list was faulty")
    folder.expect_page(
        "/usage?lookup=plan&period=previous",
        complete=False,
        missing=[{"reason": "lookup_missing"}],
        usage=[{"value": "acme", "used": 3}, {"value": "globex", "used": 0}],
    )


def addresses(folder: Folder) -> None:
    ann = "2001:db8:1:2::1"
    eve = "2001:db8:1:3::1"
    rules = rule("quota", "rate: 1000r/d") + rule("guarded", "rate: 1r/m, ban: 1d")
    with folder.running(f"{STORAGE_WITH_STATE}limits:\n{rules}"):
        folder.spend(f"quota={ann}", 7)
        wait_for("a denial", lambda: folder.call(f"guarded={ann}")["overallCode"] != "OK")
        folder.post(f"/ban?limiter=quota&entry=quota={eve}&for=1d")
    folder.about("An IPv6 client keeps its quota, and goes on to use it")
    folder.expect(f"quota={ann}", "quota 992")
    folder.expect(f"quota={ann}", "quota 991")
    folder.about("IPv6 clients keep an automatic and a manual ban")
    folder.expect(f"guarded={ann}", "guarded 0 OVER")
    folder.expect(f"quota={eve}", "quota 0 OVER")
    folder.about("The addresses of any other subscriber share one count")
    folder.expect("quota=2001:db8:1:4::1", "quota 999")
    folder.expect("quota=2001:db8:1:4::2", "quota 998")


# Each case, with the first release that has its files.
CASES: dict[str, tuple[str, Callable[[Folder], None]]] = {
    "key-files": ("0.1.0", partial(member, gossip=GOSSIP + KEY_FILES)),
    "cluster-id": ("0.1.0", partial(member, gossip=GOSSIP)),
    "standalone": ("b706ed4", partial(member, gossip="")),
    "copy": ("0.3.0", copy),
    "download": ("0.3.0", download),
    "departure": ("0.4.0", departure),
    "names": ("0.4.0", names),
    "stale-list": ("0.4.0", stale_list),
    "addresses": ("0.5.0", addresses),
}


def main(release: str, gabiond: Path) -> None:
    if (STORED / release).exists():
        sys.exit(f"{STORED / release} exists, and a release writes its files only once")
    if time.time() % DAY_S > DAY_S - 3_600:
        sys.exit("the day's windows end within an hour, so run this after midnight (UTC)")
    os.umask(0o077)
    with tempfile.TemporaryDirectory(prefix="gabion-stored-") as work:
        for case, (since, write) in CASES.items():
            path = Path(work, case)
            path.mkdir()
            folder = Folder(release, gabiond, path)
            if not folder.is_at_least(since):
                shutil.rmtree(path)
                continue
            write(folder)
            clock = f"clock {int(time.time()) + folder.opened_after_s}"
            folder.write("answers.txt", "\n".join([clock, *folder.answers, ""]))
        shutil.copytree(work, STORED / release)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(sys.argv[1], Path(sys.argv[2]).resolve())
