"""Tests how a Node process starts and leaves its own gabiond, and runs the checks in Node."""

import fcntl
import os
import signal
import unittest

from node_site import node_site, wait_for_line
from servers import PATIENCE_S, App, Gabiond, Process, is_running, node, wait_for

# Counts one request, prints what remains, and then runs the script's own lines.
SCRIPT = """
import { Limiter } from 'gabion';
const limiter = new Limiter('shop');
const { remaining } = await limiter.client.check('ann', { rules: [limiter.limit('9/year')] });
console.log(`remaining ${remaining}`);
"""
STAY = "setInterval(() => {}, 1000);"


class NodeProcess(unittest.TestCase):
    def setUp(self):
        self.site = self.enterContext(node_site())

    def start(self, script, *options, **env):
        (self.site.folder / "script.mjs").write_text(script)
        return Process(self.site, ["node", *options, "script.mjs"], {"GABIOND_URL": ""} | env)

    def assert_gabiond_has_exited(self):
        """gabiond locks this file for as long as it runs."""
        [running] = self.site.folder.glob("state/apps/*/running")
        with running.open() as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def test_the_checks_in_node_pass(self):
        (temporary := self.site.folder / "t").mkdir()
        env = {"GABIOND_URL": "", "TMPDIR": str(temporary)}
        process = Process(self.site, ["node", "--expose-gc", "node_checks.mjs"], env)
        self.assertEqual(process.child.wait(PATIENCE_S), 0, process.log())
        self.assertRegex(process.log(), "pass [1-9]")
        self.assertEqual(list(self.site.folder.glob("state/apps/*/ports")), [])

    def test_the_checks_of_fastify_s_hooks_pass(self):
        process = Process(self.site, ["node", "node_fastify_checks.mjs"], {"GABIOND_URL": ""})
        self.assertEqual(process.child.wait(PATIENCE_S), 0, process.log())
        self.assertRegex(process.log(), "pass [1-9]")

    def test_rules_need_a_policy_or_a_url(self):
        process = self.start(SCRIPT.replace("'9/year'", "{ rules: ['per-user'] }"))
        self.assertEqual(process.child.wait(PATIENCE_S), 1)
        self.assertIn("give the Limiter a policy or a url", process.log())

    def test_every_kind_of_exit_waits_until_the_counts_are_saved(self):
        own_listener = "process.once('SIGTERM', () => setTimeout(() => process.exit(7), 20));"
        endings = [
            ("", None, 0),
            (STAY, signal.SIGTERM, -signal.SIGTERM),
            (STAY, signal.SIGINT, -signal.SIGINT),
            (STAY + own_listener, signal.SIGTERM, 7),
        ]
        for count, (lines, sent, code) in enumerate(endings):
            process = self.start(SCRIPT + lines + "console.log('ready');")
            wait_for_line(process, "ready")
            if sent:
                process.child.send_signal(sent)
            self.assertEqual(process.child.wait(PATIENCE_S), code)
            self.assertEqual(process.log(), f"remaining {8 - count}\nready\n")
            self.assert_gabiond_has_exited()

    def test_counts_outlast_a_reload_under_watch(self):
        process = self.start(SCRIPT + STAY, "--watch")
        wait_for_line(process, "remaining 8")
        (self.site.folder / "script.mjs").write_text(SCRIPT + STAY + "// changed")
        wait_for_line(process, "remaining 7")
        [pid] = self.site.daemons()
        process.stop()
        wait_for("gabiond's exit", lambda: not is_running(pid))

    def test_an_idle_process_starts_gabiond_and_a_request_restarts_it_after_a_crash(self):
        app = App(self.site, node("node_app.mjs"), "", FRAMEWORK="express")
        wait_for_line(app, "listening")
        wait_for("gabiond", self.site.daemons)
        self.assertEqual(app.get("/three", x_key="ann").status, 200)
        [pid] = self.site.daemons()
        os.kill(pid, signal.SIGKILL)
        wait_for("the crash", lambda: not is_running(pid))
        self.assertEqual(app.get("/three", x_key="bob", x_cost="4").status, 429)
        self.assertNotIn("no verdict", app.log())

    def test_a_gabiond_that_cannot_start_is_a_warning(self):
        process = self.start(SCRIPT, GABIOND=str(self.site.folder / "absent"))
        self.assertEqual(process.child.wait(PATIENCE_S), 0)
        self.assertRegex(process.log(), "no verdict from the gabiond of shop.*ENOENT")

    def test_a_limiter_with_a_url_starts_nothing_and_declares_its_limits_there(self):
        gabiond = Gabiond(self.site, "gabiond.yaml")
        process = self.start(SCRIPT, GABIOND_URL=gabiond.url)
        self.assertEqual((process.child.wait(PATIENCE_S), process.log()), (0, "remaining 8\n"))
        self.assertEqual(gabiond.rule("9-per-year")["domain"], "code:shop")
        self.assertFalse((self.site.folder / "state/apps").exists())

    def test_a_silent_gabiond_keeps_no_process_alive(self):
        gabiond = Gabiond(self.site, "gabiond.yaml")
        gabiond.pause()
        script = SCRIPT.replace("'shop'", "'shop', { timeoutMs: 50 }")
        process = self.start(script, GABIOND_URL=gabiond.url)
        self.assertEqual(process.child.wait(PATIENCE_S), 0)
        self.assertIn("timed out after 50 ms", process.log())
