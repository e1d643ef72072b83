"""Runs the Node package's Limiter in each framework, with two workers and its own gabiond."""

import json
import socket
import unittest
import uuid

from node_site import node_site, wait_for_line
from servers import App, get, node, wait_for

PROXIED = {"x_forwarded_for": "198.51.100.7"}


class Contract:
    """What the Limiter does in every framework. A subclass supplies `framework`."""

    @classmethod
    def setUpClass(cls):
        cls.site = cls.enterClassContext(node_site())
        cls.app = cls.start(WORKERS="2")
        wait_for_line(cls.app, "listening", 2)

    @classmethod
    def start(cls, **env):
        return App(cls.site, node("node_app.mjs"), "", FRAMEWORK=cls.framework, **env)

    def setUp(self):
        self.key = uuid.uuid4().hex

    def get(self, path, **headers):
        return self.app.get(path, **{"x_key": self.key} | headers)

    def statuses(self, count, path, **headers):
        return [self.get(path, **headers).status for _ in range(count)]

    def begin(self, path, **headers):
        """Sends a request, and returns its connection without waiting for the answer."""
        connection = self.enterContext(socket.create_connection(self.app.address.split(":")))
        lines = [f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items()]
        head = f"GET {path} HTTP/1.1\r\nhost: a\r\nx-key: {self.key}\r\n{''.join(lines)}\r\n"
        connection.sendall(head.encode())
        return connection

    def begin_work(self, path, **headers):
        """Returns the connection of a running request, and a function that ends its work."""
        file = self.site.folder / uuid.uuid4().hex
        connection = self.begin(path, x_until=file, **headers)
        wait_for_line(self.app, f"working until {file}")
        return connection, file.touch

    def disconnect(self, connection):
        before = self.app.log().count(f"closed {self.key}")
        connection.close()
        wait_for_line(self.app, f"closed {self.key}", before + 1)

    def rule(self, name):
        [ports] = self.site.folder.glob("state/apps/*/ports")
        rules = json.loads(get(json.loads(ports.read_text())["admin"], "/snapshot").text)["rules"]
        [rule] = [rule for rule in rules if rule["name"] == name]
        return rule

    def test_the_workers_share_a_limit(self):
        responses = [self.get("/three") for _ in range(5)]
        self.assertEqual([response.status for response in responses], [200] * 3 + [429] * 2)
        self.assertEqual(len({response.text for response in responses[:3]}), 2)
        self.assertEqual(self.statuses(1, "/three", x_key="other " + self.key, x_cost="3"), [200])

    def test_a_request_counts_once_and_has_the_tightest_headers_even_after_an_error(self):
        for status, left in [("200", "2"), ("404", "1"), ("throw", "0"), ("200", "0")]:
            response = self.get("/twice", x_status=status, x_errors="yes")
            figures = [response.getheader(f"x-ratelimit-{name}") for name in ("limit", "remaining")]
            self.assertEqual(figures, ["3", left])
        self.assertEqual(response.status, 429)

    def test_a_denial_passes_through_cors_and_the_error_handler(self):
        for errors, text in [({}, self.denial), ({"x_errors": "yes"}, "handled 429 of three")]:
            denial = self.get("/three", x_cost="4", origin="https://shop.test", **errors)
            self.assertEqual((denial.status, denial.text), (429, text))
            self.assertEqual(denial.getheader("access-control-allow-origin"), "*")
            self.assertGreater(int(denial.getheader("retry-after")), 0)
        self.assertNotIn("RateLimitError", self.app.log())

    def test_a_denial_has_the_rule_s_body_or_the_hook_s(self):
        self.assertEqual(self.statuses(1, "/body") + self.statuses(1, "/hooked"), [200] * 2)
        denial = self.get("/body", x_errors="yes")
        self.assertEqual((denial.status, denial.text), (403, '{"é": 1}'))
        self.assertRegex(denial.getheader("content-type"), "^application/json")
        denial = self.get("/hooked")
        self.assertEqual((denial.status, denial.text), (402, "pay"))
        self.assertTrue(denial.getheader("retry-after"))

    def test_the_policy_sees_the_user_and_a_later_denial_returns_the_quota(self):
        self.assertEqual(self.statuses(2, "/three", x_user=self.key, x_cost="4"), [429] * 2)
        self.assertEqual(self.statuses(7, "/open", x_user=self.key), [200] * 6 + [429])

    def test_a_preflight_counts_by_address_and_under_no_user_s_key(self):
        headers = {"x-key": self.key, "x-user": self.key, "access-control-request-method": "GET"}
        statuses = [get(self.app.address, "/three", "OPTIONS", **headers).status for _ in range(7)]
        self.assertEqual(statuses, [200] * 3 + [429] * 4)
        self.assertEqual(self.statuses(3, "/three", x_user=self.key), [200] * 3)

    def test_only_failed_logins_count(self):
        self.assertEqual(self.statuses(4, "/login"), [200] * 4)
        self.assertEqual(self.statuses(3, "/login", x_status="401"), [401, 401, 429])

    def test_a_failed_login_counts_after_a_disconnect(self):
        connection, end_work = self.begin_work("/login", x_status="401")
        self.disconnect(connection)
        end_work()
        self.assertEqual(self.statuses(1, "/login", x_status="401"), [401])
        wait_for("the denial", lambda: self.get("/login").status == 429)

    def test_a_slot_lasts_until_the_handler_ends_even_after_a_disconnect(self):
        for status in ("200", "throw"):
            connection, end_work = self.begin_work("/job", x_status=status, x_errors="yes")
            self.disconnect(connection)
            self.assertEqual(self.statuses(1, "/job"), [429])
            end_work()
            wait_for("the slot", lambda: self.get("/job").status == 200)
            self.key = uuid.uuid4().hex

    def test_a_client_that_leaves_a_queue_gives_up_its_place(self):
        _, end_work = self.begin_work("/queued")
        leaver = self.begin("/queued")
        wait_for("the waiter", lambda: self.rule("queue")["queue"]["waiting"] == 1)
        leaver.close()
        wait_for("the waiter to leave", lambda: self.rule("queue")["queue"]["waiting"] == 0)
        end_work()
        self.assertEqual(self.statuses(1, "/queued"), [200])

    def test_an_invalid_cost_does_not_reach_the_handler(self):
        self.assertEqual(self.statuses(1, "/three", x_cost="-1", x_errors="yes"), [500])

    def test_it_refuses_its_own_handshake(self):
        response = self.get("/api/gabion-calls", connection="upgrade", upgrade="gabion")
        self.assertEqual(response.status, 421)

    def test_an_untrusted_proxy_is_reported_once_with_the_setting(self):
        self.assertEqual(self.statuses(4, "/address", **PROXIED), [200, 200, 429, 429])
        self.assertEqual(self.app.log().count("is that of a proxy"), 2)
        self.assertIn(self.setting, self.app.log())


class WithSettings:
    """What the Limiter does in the frameworks that know routes and proxies."""

    def test_the_policy_sees_the_route(self):
        self.assertEqual([self.get(f"/items/{n}").status for n in range(3)], [200, 200, 429])

    def test_trust_in_every_sender_is_reported(self):
        app = self.start(TRUST="all")
        self.assertEqual(app.get("/open", **PROXIED).status, 200)
        self.assertRegex(app.log(), f"a client can choose its address.*{self.setting}")


class Express5(Contract, WithSettings, unittest.TestCase):
    framework = "express"
    setting = "trust proxy"
    denial = "Too Many Requests\n"


class Express4(Express5):
    framework = "express4"


class Fastify(Contract, WithSettings, unittest.TestCase):
    framework = "fastify"
    setting = "trustProxy"
    denial = '{"statusCode":429,"error":"Too Many Requests","message":"Too Many Requests"}'


class Hono(Contract, unittest.TestCase):
    framework = "hono"
    setting = "proxies: 1"
    denial = "Too Many Requests\n"
