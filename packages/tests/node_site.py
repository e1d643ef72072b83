"""The folder in which the tests of the Node package run their applications."""

import json
import os
from pathlib import Path

from servers import Site, wait_for

MODULES = ["cors", "fastify", "@fastify", "hono", "@hono"]


def rule(name, by, **options):
    return {"name": name, "domain": "api", "by": by, **options}


OWN_DENIAL = {"status": 403, "raw_body": '{"é": 1}', "raw_body_type": "application/json"}
POLICY = [
    rule("per-user", "user", rate="6r/y"),
    rule("body", "shopper", rate="1r/y", **OWN_DENIAL),
    rule("route", ["route", "method", "shelf"], rate="2r/y"),
    rule("queue", "vendor", concurrency=1, queue={"size": 9, "timeout": "2m"}),
    rule("parallel", "job", concurrency=1),
    rule("tokens", "model", rate="100r/y", reserve=True),
]


def node_site():
    """A Site with all frameworks and a policy."""
    site = Site().with_sources()
    for name in MODULES:
        link = site.folder / "node_modules" / name
        if not link.exists():
            link.symlink_to(Path(os.environ["FRAMEWORKS"], "node_modules", name))
    (site.folder / "policy.json").write_text(json.dumps({"limits": POLICY}))
    return site


def wait_for_line(process, text, count=1):
    def is_logged():
        return process.log().count(text) >= count

    wait_for(text, lambda: is_logged() or process.child.poll() is not None)
    assert is_logged(), process.log()
