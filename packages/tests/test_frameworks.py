"""Runs a Limiter in each Python framework, with two workers and the package's own gabiond."""

import json
import socket
import unittest
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from servers import App, Site, gunicorn, uvicorn, wait_for

ORIGIN = "https://shop.example"
THREADS = ("--workers", 2, "--threads", 8)


class Contract:
    """What the shop does in every framework. A subclass supplies its `command`."""

    environment = {}

    @classmethod
    def setUpClass(cls):
        cls.site = cls.enterClassContext(Site()).with_sources()
        cls.app = App(cls.site, cls.command, "", **cls.environment)

    def setUp(self):
        self.name = uuid.uuid4().hex

    def statuses(self, count, path, **headers):
        return [self.app.get(path, **headers).status for _ in range(count)]

    def at_once(self, count, path, **headers):
        with ThreadPoolExecutor(count) as threads:
            responses = threads.map(lambda _: self.app.get(path, **headers), range(count))
            return Counter(response.status for response in responses)

    def test_all_workers_share_one_gabiond_and_its_limits(self):
        self.assertEqual(self.at_once(12, "/limited", x_key=self.name), {200: 3, 429: 9})
        self.assertEqual(self.statuses(1, "/limited", x_key=f"other {self.name}"), [200])
        self.assertEqual(len(self.site.daemons()), 1)
        self.assertIn("limited", self.site.gabiond("top", "-n", "1", "--member", "app:shop"))
        self.assertNotIn("gabion:", self.app.log())

    def test_only_failed_logins_count_and_parallel_guesses_do_not_exceed_the_limit(self):
        self.assertEqual(self.at_once(6, "/login", x_key=self.name, x_password="right"), {200: 6})
        self.assertEqual(self.at_once(8, "/login", x_key=self.name), {401: 2, 429: 6})

    def test_a_successful_login_can_reset_its_account(self):
        self.assertEqual(self.statuses(1, "/login", x_key=self.name), [401])
        self.statuses(1, "/login", x_key=self.name, x_password="right", x_reset="1")
        self.assertEqual(self.statuses(3, "/login", x_key=self.name), [401, 401, 429])

    def test_a_request_counts_once_at_its_highest_cost(self):
        self.assertEqual(self.statuses(4, "/export", x_customer=self.name), [200, 200, 200, 429])

    def test_headers_describe_the_tightest_rule_and_a_denial_gives_quota_back(self):
        def left(path, **headers):
            response = self.app.get(path, x_customer=self.name, **headers)
            return response.status, response.getheader("x-ratelimit-remaining")

        limited = [left("/limited", x_key=self.name) for _ in range(5)]
        self.assertEqual(limited, [(200, "2"), (200, "1"), (200, "0"), (429, "0"), (429, "0")])
        self.assertEqual(left("/limited", x_key=f"other {self.name}"), (200, "2"))
        self.assertEqual(left("/limited", x_key=f"third {self.name}"), (200, "1"))
        self.assertEqual(left("/job?fail=1", x_key=self.name), (500, "0"))

    def test_a_denial_passes_through_cors_and_the_error_handler_unless_a_hook_answers(self):
        self.statuses(3, "/limited", x_key=self.name)
        denied = self.app.get("/limited", x_key=self.name, origin=ORIGIN)
        self.assertEqual((denied.status, json.loads(denied.text)), (429, {"handled": True}))
        self.assertEqual(denied.getheader("access-control-allow-origin"), ORIGIN)
        self.assertGreater(int(denied.getheader("retry-after")), 0)
        replaced = self.app.get("/limited", x_key=self.name, x_hook="1")
        self.assertEqual((replaced.status, replaced.text), (402, "limited"))

    def test_a_policy_sees_the_user_and_the_route_and_supplies_the_body(self):
        responses = [self.app.get(f"/items/{n}", x_user=self.name, origin=ORIGIN) for n in range(3)]
        self.assertEqual([response.status for response in responses], [200, 200, 429])
        self.assertEqual(responses[2].text, '{"error": "slow down"}')
        self.assertEqual(responses[2].getheader("content-type"), "application/json")
        self.assertEqual(responses[2].getheader("access-control-allow-origin"), ORIGIN)

    def test_a_rule_sets_the_status_of_its_denial(self):
        for status in (402, 499):
            self.assertEqual(self.statuses(1, f"/items/{status}", x_user=self.name), [status])

    def test_a_preflight_and_an_exempt_route_count_under_no_key(self):
        preflight = {"method": "OPTIONS", "origin": ORIGIN, "access_control_request_method": "GET"}
        self.assertEqual(self.statuses(7, "/export", x_customer=self.name, **preflight), [200] * 7)
        self.assertEqual(self.statuses(7, "/pid", x_customer=self.name), [200] * 7)
        self.assertEqual(self.statuses(1, "/export", x_customer=self.name), [200])

    def test_a_slot_lasts_as_long_as_its_handler_even_if_the_client_has_left(self):
        self.assertEqual(self.statuses(2, "/job?fail=1", x_key=self.name), [500, 500])
        self.assertEqual(self.statuses(3, "/job", x_key=self.name), [200] * 3)
        gate = self.site.folder / self.name
        self.addCleanup(gate.touch)
        with socket.create_connection(self.app.address.split(":")) as leaver:
            headers = f"host: 127.0.0.1\r\nx-key: {self.name}\r\nx-gate: {gate}"
            leaver.sendall(f"GET /job HTTP/1.1\r\n{headers}\r\n\r\n".encode())
            wait_for("the handler", gate.with_suffix(".begun").exists)
        self.assertEqual(self.statuses(3, "/job", x_key=self.name), [429] * 3)
        gate.touch()
        wait_for("the slot", lambda: self.statuses(1, "/job", x_key=self.name) == [200])


class FastApi(Contract, unittest.TestCase):
    command = uvicorn("shop_fastapi:app", "--workers", 2)

    def test_a_background_task_holds_no_slot(self):
        gate = self.site.folder / self.name
        self.addCleanup(gate.touch)
        statuses = self.statuses(2, "/job", x_key=self.name, x_background=str(gate))
        self.assertEqual(statuses, [200, 200])

    def test_a_limit_adds_no_parameter_to_the_schema(self):
        self.assertNotIn("gabion", self.app.get("/openapi.json").text)


class Flask(Contract, unittest.TestCase):
    command = gunicorn("shop_flask:app", "--preload", *THREADS)


class Django(Contract, unittest.TestCase):
    command = gunicorn("shop_django:wsgi", *THREADS)


class DjangoUnderAsgi(Contract, unittest.TestCase):
    command = uvicorn("shop_django:asgi", "--workers", 2)


class RestFramework(Contract, unittest.TestCase):
    command = gunicorn("shop_django:wsgi", *THREADS)
    environment = {"SHOP_VIEWS": "rest"}
