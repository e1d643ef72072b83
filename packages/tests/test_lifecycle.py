"""The gabiond that the Python package runs: its start, crashes, deploys, peers and stop."""

import json
import os
import shutil
import signal
import sys
import textwrap
import unittest
from concurrent.futures import ThreadPoolExecutor

from servers import App, Gabiond, Site, get, gunicorn, is_running, uvicorn, wait_for

SERVERS = {
    "gunicorn": gunicorn("shop_flask:app", "--workers", 2),
    "gunicorn --preload": gunicorn("shop_flask:app", "--workers", 2, "--preload"),
    "uvicorn --workers": uvicorn("shop_fastapi:app", "--workers", 2),
    "uvicorn with Django": uvicorn("shop_django:asgi"),
}


def left(app):
    return app.get("/limited", x_key="ann").getheader("x-ratelimit-remaining")


class Lifecycle(unittest.TestCase):
    def setUp(self):
        self.site = self.enterContext(Site()).with_sources()

    def flask(self, *options, url="", **env):
        return App(self.site, gunicorn("shop_flask:app", *options), url, **env)

    def test_a_server_ends_after_its_gabiond_and_the_next_has_the_counts(self):
        for used, (name, command) in enumerate(SERVERS.items(), 1):
            app = App(self.site, command, "")
            quota = app.get("/items/1", x_customer="acme").getheader("x-ratelimit-remaining")
            self.assertEqual(quota, str(6 - used), name)
            self.assertEqual(left(app), str(max(3 - used, 0)), name)
            [daemon] = self.site.daemons()
            app.stop()
            self.assertFalse(is_running(daemon), f"{name}: {app.log()}")

    def test_a_crashed_gabiond_is_replaced_and_it_follows_killed_workers(self):
        app = self.flask()
        left(app)
        [crashed] = self.site.daemons()
        os.kill(crashed, signal.SIGKILL)
        wait_for("the crash", lambda: not is_running(crashed))
        self.assertEqual(app.get("/limited", x_key="bob").getheader("x-ratelimit-remaining"), "2")
        [daemon] = self.site.daemons()
        worker = int(app.get("/pid").text)
        app.child.kill()
        os.kill(worker, signal.SIGKILL)
        wait_for("gabiond's exit", lambda: not is_running(daemon))

    def release_that_denies(self):
        release = self.site.folder / "release"
        release.mkdir()
        for name in ("shop.py", "shop_flask.py", "shop_policy.yaml"):
            shutil.copy(self.site.folder / name, release)
        policy = release / "shop_policy.yaml"
        policy.write_text(policy.read_text() + "- {name: new, by: customer, mode: deny}\n")
        return release

    def test_a_deploy_to_a_new_folder_keeps_the_counts_and_brings_its_policy(self):
        release = self.release_that_denies()
        old = self.flask()
        self.assertEqual(left(old), "2")
        new = self.flask("--chdir", release)
        self.assertEqual(left(new), "1")
        old.stop()
        wait_for("the policy", lambda: new.get("/items/1", x_customer="acme").status == 429)
        self.assertEqual(left(new), "0")

    def test_the_policy_of_a_canary_goes_with_it(self):
        release = self.release_that_denies()
        service = self.flask()
        left(service)
        canary = self.flask("--chdir", release)
        self.assertEqual(canary.get("/items/1", x_customer="acme").status, 429)
        canary.stop()
        wait_for("the policy", lambda: service.get("/items/1", x_customer="acme").status == 200)

    def test_greenlets_of_a_preloaded_worker_start_gabiond_together(self):
        app = self.flask("--preload", "--worker-class", "gevent")
        with ThreadPoolExecutor(20) as pool:
            statuses = pool.map(lambda _: app.get("/login", x_key="ann").status, range(20))
        self.assertEqual(sorted(statuses), [401] * 2 + [429] * 18)

    def test_two_applications_stay_apart(self):
        apps = [self.flask(), self.flask(SHOP_NAME="blog")]
        self.assertEqual([left(app) for app in apps], ["2", "2"])

    def test_a_reloading_development_server_keeps_its_counts(self):
        app = App(self.site, uvicorn("shop_fastapi:app", "--reload", "--reload-delay", 0.05), "")
        self.assertEqual(left(app), "2")
        before = app.get("/pid").text

        def has_reloaded():
            if "Reloading" not in app.log():
                (self.site.folder / "shop.py").touch()
            return "Reloading" in app.log() and app.log().count("startup complete") > 1

        wait_for("the reload", has_reloaded)
        wait_for("the new worker", lambda: app.get("/pid").text != before)
        self.assertEqual(left(app), "1")

    def test_hosts_join_through_variables_and_a_stopping_host_hands_its_counts_over(self):
        peers = self.site.folder / "peers"
        peers.touch()
        gossip = {"GABION_GOSSIP_BIND": "127.0.0.1:0", "GABION_DISCOVERY_FILE": str(peers)}
        hosts = [self.site.folder / name for name in "ab"]
        apps = [self.flask(STATE_DIRECTORY=str(host), **gossip) for host in hosts]
        for app in apps:
            app.get("/pid")
        ports = [json.loads(next(host.glob("apps/*/ports")).read_text()) for host in hosts]
        peers.write_text("".join(f"{one['gossip']}\n" for one in ports))

        def is_exact_with_peer(admin):
            rules = json.loads(get(admin, "/snapshot").text)["rules"]
            [exact] = [rule["exact"] for rule in rules if rule["name"] == "limited"]
            return exact["active"] and exact["owners"] == 2

        wait_for("the cluster", lambda: all(is_exact_with_peer(one["admin"]) for one in ports))
        self.assertEqual(left(apps[0]), "2")
        apps[0].stop()
        self.assertEqual(left(apps[1]), "1")

    def test_limits_from_code_also_hold_at_a_remote_gabiond_and_after_its_restart(self):
        url = f"unix:{self.site.folder}/json.sock"
        state = {"GABION_STORAGE_STATE_FILE": str(self.site.folder / "remote.state")}
        app = self.flask(url=url)
        for remaining in "21":
            remote = Gabiond(self.site, "gabiond.yaml", GABION_JSON_BIND=url, **state)
            self.assertEqual(left(app), remaining)
            remote.stop()
        self.assertEqual(self.site.daemons(), [])

    def test_a_default_that_no_request_would_meet_is_an_error(self):
        fastapi = """
            from fastapi import FastAPI, testclient
            from gabion.fastapi import Limiter
            limiter = Limiter("shop", policy="shop_policy.yaml")
            testclient.TestClient(FastAPI()).get("/")"""
        django = """
            import django.conf, django.core.management, gabion.django
            django.conf.settings.configure()
            django.setup()
            limiter = gabion.django.Limiter("shop", default="5/minute")
            django.core.management.call_command("check")"""
        for source in (fastapi, django):
            script = App(self.site, [sys.executable, "-c", textwrap.dedent(source)], "")
            self.assertEqual(script.child.wait(), 1)
            self.assertIn("`default` and `policy`", script.log())

    def test_a_mistake_in_the_policy_stops_the_import_with_its_line(self):
        (self.site.folder / "shop_policy.yaml").write_text("limits:\n- {name: a, by: b, rat: 1r/s}")
        script = App(self.site, [sys.executable, "-c", "import shop_flask"], "")
        self.assertEqual(script.child.wait(), 1)
        self.assertRegex(script.log(), r"GabionError: .*shop_policy.yaml:2.*rat")
