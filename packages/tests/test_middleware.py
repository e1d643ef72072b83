"""Runs two instances of a real application of each framework, against two gossiping gabiond."""

import socket
import subprocess
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor

import gabion
from servers import PATIENCE_S, App, Gabiond, Site, gunicorn, node, uvicorn, wait_for


def setUpModule():
    global site, members
    site = unittest.enterModuleContext(Site()).with_sources()
    peers = site.folder / "peers"
    peers.touch()
    gossip = {"GABION_GOSSIP_BIND": "127.0.0.1:0", "GABION_DISCOVERY_FILE": str(peers)}
    members = [Gabiond(site, "gabiond.yaml", **gossip) for _ in range(2)]
    peers.write_text("".join(f"{member.ports['gossip']}\n" for member in members))
    wait_for("the cluster", lambda: all(member.has_peer() for member in members))


class Contract:
    """What every middleware does. A subclass supplies the `commands` of its two instances."""

    environments = [{}, {}]

    @classmethod
    def setUpClass(cls):
        cls.apps = [
            App(site, command, member.url, **env)
            for command, member, env in zip(cls.commands, members, cls.environments, strict=True)
        ]

    def setUp(self):
        self.name = uuid.uuid4().hex

    def statuses(self, count, path="/", **headers):
        """Sends requests to the two instances in turn."""
        return [self.apps[n % 2].get(path, **headers).status for n in range(count)]

    def wait_for_slot(self, path, **headers):
        wait_for("the slot", lambda: self.apps[0].get(path, **headers).status == 200)

    def test_two_instances_share_a_user_s_limit(self):
        self.assertEqual(self.statuses(8, x_user=self.name), [200] * 6 + [429] * 2)
        self.assertEqual(self.statuses(2, x_user="other " + self.name), [200] * 2)

    def test_responses_have_the_headers_and_handlers_the_decision(self):
        for app in self.apps:
            user = self.name + app.address
            admitted = app.get("/remaining", x_user=user, x_cost="4")
            self.assertEqual((admitted.status, admitted.text), (200, "2"))
            self.assertEqual(admitted.getheader("x-ratelimit-remaining"), "2")
            denied = app.get(x_user=user, x_cost="3")
            self.assertEqual((denied.status, denied.text), (429, "Too Many Requests\n"))
            self.assertEqual(denied.getheader("x-ratelimit-limit"), "6")
            self.assertGreater(int(denied.getheader("retry-after")), 0)

    def test_requests_without_a_user_count_under_one_key_in_every_framework(self):
        with gabion.Client(members[0].url, timeout=PATIENCE_S) as client:
            client.check({"user": gabion.MISSING}, cost=6)
        self.assertEqual(self.statuses(2) + self.statuses(2, x_user=""), [429] * 4)
        self.assertEqual(self.statuses(2, "/open"), [200] * 2)

    def test_a_header_s_name_can_have_capitals(self):
        self.assertEqual(self.statuses(6, "/capitals", x_user=self.name), [200] * 6)
        self.assertEqual(self.statuses(2, x_user=self.name), [429] * 2)

    def test_the_address_is_the_one_that_the_trusted_proxy_reports(self):
        address = f"192.0.2.{self.number}"
        self.assertEqual(self.statuses(9, "/address", x_forwarded_for=address), [200] * 9)
        for same in (f"::ffff:{address}", f"198.51.100.1, {address}"):
            self.assertEqual(self.statuses(2, "/address", x_forwarded_for=same), [429] * 2)
        self.assertEqual(self.statuses(2, "/address", x_forwarded_for="192.0.2.99"), [200] * 2)

    def test_a_port_that_the_proxy_adds_is_not_part_of_the_address(self):
        ipv4 = f"203.0.113.{self.number}"
        ipv6 = f"2001:db8:{self.number}::1"
        for address, with_port in [(ipv4, f"{ipv4}:5001"), (ipv6, f"[{ipv6}]:5001")]:
            self.assertEqual(self.statuses(9, "/address", x_forwarded_for=address), [200] * 9)
            self.assertEqual(self.statuses(2, "/address", x_forwarded_for=with_port), [429] * 2)

    def test_a_slot_is_released_after_a_response_and_after_an_exception(self):
        for app in self.apps:
            for path, status in [("/job", 200), ("/job/fail", 500)]:
                job = self.name + app.address + path
                response = app.get(path, x_user=job)
                self.assertEqual(response.status, status)
                self.wait_for_slot("/job", x_user=job)

    def test_the_package_s_own_call_is_refused_without_a_call(self):
        upgrade = {"connection": "upgrade", "upgrade": "gabion"}
        self.assertEqual(self.statuses(2, "/gabion-calls", x_user=self.name, **upgrade), [421] * 2)
        self.assertEqual(self.apps[0].get("/remaining", x_user=self.name).text, "5")

    def test_an_invalid_cost_does_not_reach_the_handler(self):
        self.assertEqual(self.statuses(2, x_user=self.name, x_cost="-1"), [500] * 2)

    def test_concurrent_requests_get_their_own_verdicts(self):
        def left(n):
            cost = n % 6 + 1
            response = self.apps[0].get("/remaining", x_user=f"{self.name}{n}", x_cost=str(cost))
            return int(response.text) + cost

        with ThreadPoolExecutor(8) as threads:
            self.assertEqual(list(threads.map(left, range(24))), [6] * 24)


class FastApi(Contract, unittest.TestCase):
    number = 1
    commands = [uvicorn("fastapi_app:app")] * 2

    def test_a_dependency_limits_one_route(self):
        self.assertEqual(self.statuses(5, f"/open/user/{self.name}"), [200] * 5)
        last, denied = [app.get(f"/open/user/{self.name}") for app in self.apps]
        self.assertEqual((last.status, last.getheader("x-ratelimit-remaining")), (200, "0"))
        self.assertEqual((denied.status, bool(denied.getheader("retry-after"))), (429, True))

    def test_a_dependency_releases_its_slot(self):
        self.assertEqual(self.statuses(1, f"/open/job/{self.name}"), [200])
        self.wait_for_slot(f"/open/job/{self.name}")

    def test_a_route_s_denial_keeps_its_own_headers(self):
        self.statuses(6, f"/open/user/{self.name}")
        denied = self.apps[0].get(f"/nested/{self.name}", x_user="other " + self.name)
        self.assertEqual((denied.status, denied.getheader("x-ratelimit-remaining")), (429, "0"))

    def test_lifespan_and_websockets_pass_through(self):
        self.assertEqual(self.apps[0].get("/open/started").text, "yes")
        self.assertEqual(self.statuses(7, x_user=self.name)[-1], 429)
        handshake = {
            "connection": "upgrade",
            "upgrade": "websocket",
            "sec_websocket_version": "13",
            "sec_websocket_key": "dGhlIHNhbXBsZSBub25jZQ==",
        }
        path = f"/socket/{self.name}"
        self.assertEqual(self.statuses(1, path, x_user=self.name, **handshake), [101])


class Django(Contract, unittest.TestCase):
    number = 2
    commands = [gunicorn("django_app:wsgi", "--threads", 4), uvicorn("django_app:asgi")]


class Flask(Contract, unittest.TestCase):
    number = 3
    commands = [gunicorn("flask_app:app", "--preload", "--workers", 2)] * 2


class Express(Contract, unittest.TestCase):
    number = 4
    commands = [node("express_app.cjs")] * 2
    environments = [{}, {"EXPRESS": "express4"}]

    def test_an_option_of_another_limiter_raises_an_error(self):
        command = ["node", "-e", "require('gabion/express').rateLimit({ windowMs: 1000 })"]
        ended = subprocess.run(command, cwd=site.folder, capture_output=True, text=True)
        self.assertIn("TypeError: unknown option 'windowMs'", ended.stderr)

    def test_a_client_that_leaves_the_queue_keeps_no_slot(self):
        app = self.apps[0]
        client = self.enterContext(gabion.Client(members[0].url, timeout=PATIENCE_S))
        held = client.check({"vendor": self.name})
        with socket.create_connection(app.address.split(":")) as leaver:
            request = f"GET /queued HTTP/1.1\r\nhost: a\r\nx-user: {self.name}\r\n\r\n"
            leaver.sendall(request.encode())
            wait_for("the waiter", lambda: members[0].waiting("queued"))
        wait_for("Express to notice", lambda: "a queued request has closed" in app.log())
        client.finish(held)
        self.assertTrue(client.check({"vendor": self.name}).slot)
