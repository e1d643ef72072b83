"""Runs the code of docs/guides/python-and-node.md. Its applications run as written."""

import signal
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor

from servers import HERE, App, Gabiond, Site, guide_block, gunicorn, node, uvicorn, wait_for

GUIDE = HERE.parent.parent / "docs/guides/python-and-node.md"
# The file, what marks its block, its server, and the limit of its rule in apps/gabiond.yaml.
APPS = [
    ("middleware.py", "add_middleware", uvicorn("middleware:app"), "6"),
    ("route.py", "Depends", uvicorn("route:app"), "9"),
    ("hello_flask.py", "Flask(", gunicorn("hello_flask:app"), "6"),
    ("hello_django.py", "django", gunicorn("hello_django:application"), "9"),
    ("app.mjs", "express()", node("app.mjs"), "6"),
]
# A script asks only once, so it gets a timeout that a busy machine does not reach.
SCRIPTS = [
    ("ask.py", "print(", sys.executable, "Client(timeout=120)"),
    ("ask.mjs", "console.log(", "node", "Client({ timeoutMs: 120_000 })"),
]


class Guide(unittest.TestCase):
    def setUp(self):
        self.site = self.enterContext(Site()).with_sources()

    def test_every_block_is_run(self):
        blocks = GUIDE.read_text().count("```python") + GUIDE.read_text().count("```js")
        self.assertEqual(blocks, len(APPS) + len(SCRIPTS))

    def test_each_application_denies_and_then_admits_while_gabiond_is_slow_or_down(self):
        gabiond = Gabiond(self.site, "gabiond.yaml")
        apps = []
        for name, mark, command, _ in APPS:
            (self.site.folder / name).write_text(guide_block(GUIDE, mark))
            apps.append(App(self.site, command, gabiond.url, DJANGO_SETTINGS_MODULE="django_site"))
        for app, (name, _, _, limit) in zip(apps, APPS, strict=True):
            denial = wait_for(f"a denial by {name}", lambda app=app: denied(app))
            self.assertEqual(denial.getheader("x-ratelimit-limit"), limit, name)

        def statuses():
            with ThreadPoolExecutor(len(apps)) as threads:
                return list(threads.map(lambda app: app.get(x_user="ann").status, apps))

        gabiond.pause()
        self.assertEqual(statuses(), [200] * len(apps))
        for app in apps:
            self.assertRegex(app.log(), "gabion: no verdict from .* timed out")
        gabiond.child.send_signal(signal.SIGKILL)
        gabiond.child.wait()
        self.assertEqual(statuses(), [200] * len(apps))

    def test_each_script_prints_a_decision_and_ends(self):
        for name, mark, program, patient_client in SCRIPTS:
            text = guide_block(GUIDE, mark).replace("Client()", patient_client)
            (self.site.folder / name).write_text(text)
            gabiond = Gabiond(self.site, "gabiond.yaml")
            script = App(self.site, [program, name], gabiond.url)
            self.assertEqual(script.child.wait(), 0, script.log())
            self.assertEqual(script.log().lower(), "true 1\n")


def denied(app):
    response = app.get(x_user="ann")
    assert response.status in (200, 429), app.log()
    return response if response.status == 429 else None
