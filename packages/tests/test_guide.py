"""Runs the code of docs/guides/python-and-node.md as it is written."""

import re
import signal
import sys
import unittest

import gabion
from gabion.testing import fresh_limits
from node_site import node_site
from servers import (
    GUIDE,
    PATIENCE_S,
    App,
    Gabiond,
    guide_block,
    gunicorn,
    node,
    pytest,
    uvicorn,
    wait_for,
)

DJANGO_SITE = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.urls import path
from limits import search

urlpatterns = [path("", search)]
settings.configure(ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, MIDDLEWARE=["limits.limiter"])
application = get_wsgi_application()
"""
# The file, what marks its block, its server, and its tightest limit.
APPS = [
    ("app.py", "FastAPI()", uvicorn("app:app"), "5"),
    ("hello_flask.py", "app, default=", gunicorn("hello_flask:app"), "100"),
    ("limits.py", "django", gunicorn("project:application"), "5"),
    ("app.mjs", "express()", node("app.mjs"), "5"),
    ("hello_fastify.mjs", "Fastify()", node("hello_fastify.mjs"), "5"),
    ("hello_hono.mjs", "Hono()", node("hello_hono.mjs"), "5"),
]
SCRIPTS = [("ask.py", "print(", sys.executable), ("ask.mjs", "console.log(", "node")]
OTHER_BLOCKS = ["login-address", "fresh_limits"]
FORM = {"method": "POST", "content_type": "application/x-www-form-urlencoded"}


class Guide(unittest.TestCase):
    def setUp(self):
        self.site = self.enterContext(node_site())
        (self.site.folder / "project.py").write_text(DJANGO_SITE)

    def save(self, name, mark):
        (self.site.folder / name).write_text(guide_block(GUIDE, mark))

    def test_every_block_is_run(self):
        blocks = GUIDE.read_text().count("```python") + GUIDE.read_text().count("```js")
        self.assertEqual(blocks, len(APPS) + len(SCRIPTS) + len(OTHER_BLOCKS))

    def test_each_application_denies_at_its_limit(self):
        apps = []
        for name, mark, command, _ in APPS:
            self.save(name, mark)
            state = str(self.site.folder / name.replace(".", "-"))
            apps.append(App(self.site, command, "", STATE_DIRECTORY=state))
        for app, (name, _, _, limit) in zip(apps, APPS, strict=True):
            denial = wait_for(f"a denial by {name}", lambda app=app: denied(app))
            self.assertEqual(denial.getheader("x-ratelimit-limit"), limit, name)

    def test_an_application_admits_while_the_gabiond_at_its_url_is_silent_or_down(self):
        gabiond = Gabiond(self.site, "gabiond.yaml")
        self.save("app.py", "FastAPI()")
        app = App(self.site, uvicorn("app:app"), gabiond.url)
        wait_for("a denial", lambda: denied(app))
        gabiond.pause()
        self.assertIsNone(denied(app))
        self.assertRegex(app.log(), "gabion: no verdict from .* timed out")
        gabiond.child.send_signal(signal.SIGKILL)
        gabiond.child.wait()
        self.assertIsNone(denied(app))

    def test_the_login_counts_failures_and_a_success_resets_only_its_account(self):
        self.save("login.py", "login-address")
        app = App(self.site, gunicorn("login:app"), "")

        def attempt(email, password="wrong"):
            return app.get("/login", body=f"email={email}&password={password}", **FORM).status

        self.assertEqual([attempt("ann") for _ in range(4)], [401] * 4)
        self.assertEqual(attempt("Ann", "secret"), 200)
        self.assertEqual([attempt("ANN") for _ in range(6)], [401] * 5 + [429])
        self.assertEqual([attempt(f"user{n}") for n in range(42)], [401] * 41 + [429])

    def test_the_policy_limits_by_plan_and_by_path(self):
        [policy] = re.findall(r"```yaml\n(.*?)```", GUIDE.read_text(), re.DOTALL)
        (self.site.folder / "policy.yaml").write_text(policy)
        self.enterContext(fresh_limits(self.site.folder / "policy.yaml"))
        client = gabion.Client(timeout=PATIENCE_S)
        requests = [{}, {"plan": "pro"}, {"path": "/export"}]
        limits = [client.check({"user": 42} | request).limit for request in requests]
        self.assertEqual(limits, [10_000, 1_000_000, 10])

    def test_each_script_gets_its_turn_and_ends_with_its_gabiond(self):
        for name, mark, program in SCRIPTS:
            self.save(name, mark)
            script = App(self.site, [program, name], "", NO_COLOR="1")
            self.assertEqual(script.child.wait(), 0, script.log())
            self.assertEqual(script.log(), "calling the vendor\n1\n")
            self.assertEqual(self.site.daemons(), [])

    def test_the_test_passes(self):
        self.save("app.py", "FastAPI()")
        self.save("test_app.py", "fresh_limits")
        run = App(self.site, pytest("test_app.py"), "")
        self.assertEqual(run.child.wait(), 0, run.log())


def denied(app):
    response = app.get(x_user="ann")
    assert response.status in (200, 429), app.log()
    return response if response.status == 429 else None
