"""The Python Limiter within one process: its options, mistakes, addresses and test helpers."""

import logging
import subprocess
import unittest
from unittest import mock

import flask
import gabion
import gabion.fastapi
import gabion.flask
from fastapi import FastAPI
from fastapi.testclient import TestClient
from gabion import _addresses
from gabion._blocking import BlockingLink
from gabion.testing import fresh_limits, no_limits
from servers import PATIENCE_S, Site, pytest

log = logging.getLogger("gabion")


def flask_client(*limits, **options):
    """A client of an application whose one view has these limits."""
    app = flask.Flask(__name__)
    limiter = gabion.flask.Limiter("shop", app, timeout=PATIENCE_S, **options)

    def view():
        return "hello"

    for rate, own in limits:
        view = limiter.limit(rate, **own)(view)
    app.route("/", methods=["GET", "POST"])(view)
    return app.test_client()


def statuses(client, count, method="GET", **headers):
    return [client.open("/", method=method, headers=headers).status_code for _ in range(count)]


def bucket(burst, **options):
    """A limit without a window that could end during the test."""
    return "1/day", {"burst": burst, **options}


class Limits(unittest.TestCase):
    def setUp(self):
        self.enterContext(fresh_limits())
        _addresses._reported.clear()

    def test_gabiond_accepts_every_rate_that_the_package_accepts(self):
        limiter = gabion.Limiter("shop", timeout=PATIENCE_S)
        rates = {
            "5/minute": 5,
            "6 per Minute": 6,
            "10/2 hours": 10,
            "7 per 30 seconds": 7,
            "100r/m": 100,
            "3r/mo": 3,
            "2/week": 2,
            "9/400 days": 9,
            "50/hour;4/day": 4,
            "50/hour, 8/year": 8,
            f"{10**15}/year": 10**15,
            f"{10**15}/second": 10**15,
        }
        for number, rate in enumerate(rates):
            limiter.declare(f"limit.{number}", rate)
        for number, (rate, limit) in enumerate(rates.items()):
            decision = limiter.client.check("ann", rules=[f"limit.{number}"])
            self.assertEqual((decision.limit, decision.error), (limit, None), rate)

    def test_a_mistake_raises_an_error_where_the_limit_is_written(self):
        for message, rate, options in [
            ("is not a rate", "5/minut", {}),
            ("is not a rate", "five/minute", {}),
            ("at least 1 request", "0/minute", {}),
            ("up to 400 days", "1/2 years", {}),
            ("a rate must be text", print, {}),
            ("needs a rate", None, {}),
            ("burst needs exactly one rate", "1/second;5/minute", {"burst": 2}),
            ("must be a list", "5/minute", {"statuses": 401}),
            ("must be a list", "5/minute", {"methods": "POST"}),
            ("needs a policy", None, {"rules": ["quota"]}),
            ("must be a function", "5/minute", {"key": "user"}),
            ("two different limits", "6/minute", {"name": "taken"}),
            ("key_func", "5/minute", {"key_func": str}),
        ]:
            limiter = gabion.flask.Limiter("shop")
            limiter.declare("taken", "5/minute")
            with self.assertRaisesRegex((TypeError, ValueError), message):
                limiter.limit(rate, **options)(lambda: "")
        with self.assertRaisesRegex(ValueError, "needs a name such as"):
            gabion.flask.Limiter(lambda: "a key function, as other limiters take first")

    def test_a_decorator_above_the_route_is_refused(self):
        app = FastAPI()
        gabion.fastapi.Limiter("shop").limit("1/day")(app.get("/")(lambda: ""))
        with self.assertRaisesRegex(RuntimeError, "below the route's decorator"):
            TestClient(app).get("/")

    def test_stacked_limits_count_apart_and_methods_select_requests(self):
        client = flask_client(bucket(3), bucket(1, methods=["post"]))
        self.assertEqual(statuses(client, 2, "POST"), [200, 429])
        self.assertEqual(statuses(client, 3), [200, 200, 429])

    def test_a_missing_key_counts_by_address_and_an_empty_list_skips_the_limit(self):
        keys = {"none": None, "empty": "", "skip": [], "zero": 0, "pair": ("a", 1)}
        client = flask_client(bucket(1, key=lambda request: keys[request.headers["key"]]))
        got = {name: statuses(client, 2, key=name) for name in keys}
        limited = [200, 429]
        expected = {"none": limited, "empty": [429] * 2, "skip": [200] * 2}
        self.assertEqual(got, expected | {"zero": limited, "pair": limited})
        login = flask_client(bucket(1, name="login", key=lambda _: [], statuses=[200]))
        self.assertEqual(statuses(login, 2), limited)

    def test_an_untrusted_proxy_is_reported_once_and_a_trusted_proxy_names_the_client(self):
        with self.assertLogs(log) as logs:
            statuses(flask_client(bucket(9)), 3, x_forwarded_for="198.51.100.7")
        self.assertEqual(len(logs.output), 1)
        self.assertIn("proxies=1", logs.output[0])
        _addresses._reported.clear()
        client = flask_client(bucket(1, name="behind"), proxies=1)
        hops = ["1.1.1.1, 8.8.8.8", "2.2.2.2, 8.8.8.8:443", "8.8.4.4"]
        with self.assertNoLogs(log):
            got = [statuses(client, 1, x_forwarded_for=one)[0] for one in hops]
        self.assertEqual(got, [200, 429, 200])

    def test_a_forgeable_address_is_reported(self):
        client = flask_client(bucket(9))
        client.environ_base["REMOTE_ADDR"] = "1.1.1.1"
        with self.assertLogs(log) as logs:
            statuses(client, 1, x_forwarded_for="1.1.1.1, 8.8.8.8")
        self.assertIn("could choose its own", logs.output[0])

    def test_a_client_reads_and_resets_a_limit_from_code_by_its_key(self):
        limiter = gabion.Limiter("shop", timeout=PATIENCE_S)
        limiter.declare("mail", "1/day", burst=5)
        for key in ("ann", "ann", r"\x61nn"):
            limiter.client.check(key, rules=["mail"])
        self.assertTrue(limiter.client.reset("mail", r"\x61nn"))
        self.assertFalse(limiter.client.reset("mail", r"\x61nn"))
        self.assertEqual(limiter.client.usage("mail", "ann").remaining, 3)

    def test_a_wait_without_a_block_takes_its_turn(self):
        limiter = gabion.Limiter("shop", timeout=PATIENCE_S)
        limiter.declare("vendor", "1/day", burst=5)
        limiter.client.wait("mailer", rules=["vendor"])
        self.assertEqual(limiter.client.usage("vendor", "mailer").remaining, 4)
        with self.assertRaisesRegex(ValueError, "no limit has the name 'vendr'"):
            limiter.client.usage("vendr", "mailer")

    def test_limits_in_use_are_renewed(self):
        limiter = gabion.Limiter("shop", timeout=PATIENCE_S)
        limiter.declare("mail", "10/day")
        with mock.patch("gabion._service.RENEWAL_INTERVAL_S", 0):
            limiter.client.usage("mail", "ann")
        with (
            mock.patch("gabion._service.RENEWAL_INTERVAL_S", float("inf")),
            mock.patch.object(BlockingLink, "call", side_effect=BlockingLink().call) as call,
        ):
            limiter.client.usage("mail", "ann")
            limiter.client.usage("mail", "ann")
        sent = [(one.args[1], '"renews": true' in one.args[2]) for one in call.call_args_list]
        self.assertEqual(sent, [("/limits", True), ("/usage", False), ("/usage", False)])

    def test_a_free_request_does_not_make_a_denied_cost_count(self):
        client = flask_client(bucket(5, cost=lambda request: int(request.headers["cost"])))
        got = [statuses(client, 1, cost=cost)[0] for cost in "0342"]
        self.assertEqual(got, [200, 200, 429, 200])

    def test_limits_can_be_switched_off(self):
        client = flask_client(bucket(1))
        with no_limits():
            self.assertEqual(statuses(client, 2), [200, 200])
        self.assertEqual(statuses(client, 2), [200, 429])
        self.assertEqual(statuses(flask_client(bucket(1), enabled=False), 2), [200, 200])


PYTEST_MODULE = """
import gabion, pytest
from fastapi.testclient import TestClient
from shop_fastapi import app

def statuses():
    return [TestClient(app).get("/limited", headers={"x-key": "a"}).status_code for _ in "1234"]

@pytest.mark.parametrize("run", [1, 2])
def test_fresh(fresh_limits, run):
    assert statuses() == [200, 200, 200, 429]
    assert gabion.Client(timeout=120).check({"customer": "acme"}).remaining == 5

def test_off(no_limits):
    assert statuses() == [200] * 4
"""


class Pytest(unittest.TestCase):
    def test_the_fixtures_give_fresh_counts_or_none(self):
        site = self.enterContext(Site()).with_sources()
        (site.folder / "test_shop.py").write_text(PYTEST_MODULE)
        command = pytest("-o", "gabion_policy=shop_policy.yaml")
        done = subprocess.run(command, cwd=site.folder, capture_output=True, text=True)
        self.assertIn("3 passed", done.stdout, done.stdout + done.stderr)
