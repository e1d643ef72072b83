"""Runs the same tests on the two Python clients and the Node client, against a real gabiond."""

import asyncio
import enum
import json
import logging
import os
import socket
import subprocess
import sys
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import gabion
from relay import Relay
from servers import PATIENCE_S, Gabiond, Site, wait_for

log = logging.getLogger("gabion")


def setUpModule():
    global site, gabiond
    site = unittest.enterModuleContext(Site()).with_sources()
    gabiond = Gabiond(site, "gabiond.yaml")


def waiting():
    return gabiond.waiting("queued")


class Awaited:
    """An AsyncClient with blocking methods."""

    def __init__(self, runner, client):
        self.check = lambda *args, **options: runner.run(client.check(*args, **options))
        self.finish = lambda *args, **options: runner.run(client.finish(*args, **options))


class NodeClient:
    """The Node client, with the names and units of the Python client."""

    def __init__(self, process, **options):
        self.process = process
        self.call("create", self.in_ms(options))

    @staticmethod
    def in_ms(options):
        if "timeout" in options:
            options["timeoutMs"] = options.pop("timeout") * 1000
        return options

    def call(self, *call):
        print(json.dumps(call), file=self.process.stdin, flush=True)
        reply = json.loads(self.process.stdout.readline())
        if "thrown" in reply:
            raise ValueError(reply["thrown"])
        for warning in reply["warnings"]:
            log.warning("%s", warning)
        return reply.get("result")

    def check(self, descriptors, **options):
        fields = self.call("check", descriptors, self.in_ms(options))
        unset = dict.fromkeys(["limit", "remaining", "slot", "error"])
        return SimpleNamespace(**unset | fields, retry_after=fields["retryAfterMs"] / 1000)

    def finish(self, decision, **outcome):
        self.call("finish", decision.index, outcome)


class Contract:
    """What every client does. A subclass supplies `create`."""

    def setUp(self):
        self.name = uuid.uuid4().hex
        self.site = self.enterContext(Site()).with_sources()

    def client(self, url=None, timeout=PATIENCE_S, **options):
        return self.create(url=url or gabiond.url, timeout=timeout, **options)

    def test_a_decision_has_the_counts_the_wait_and_the_headers(self):
        client = self.client()
        with self.assertNoLogs(log):
            first = client.check({"user": self.name}, cost=4.5)
            denial = client.check({"user": self.name}, cost=2)
        self.assertEqual((first.allowed, first.limit, first.remaining), (True, 6, 1))
        self.assertEqual((first.retry_after, first.error, first.slot), (0, None, None))
        self.assertEqual({name[:12] for name in first.headers}, {"x-ratelimit-"})
        self.assertFalse(denial.allowed)
        self.assertAlmostEqual(denial.retry_after, 86_400, delta=PATIENCE_S)
        self.assertAlmostEqual(int(denial.headers["retry-after"]), denial.retry_after, delta=1)

    def test_several_descriptors_report_the_rule_with_the_least_left(self):
        decision = self.client().check([{"address": self.name}, {"user": self.name}])
        self.assertEqual((decision.limit, decision.remaining), (6, 5))

    def test_missing_values_share_a_limit_and_other_values_are_text(self):
        client = self.client(Gabiond(self.site, "gabiond.yaml").url, domain="attributes")
        for same in (
            [None, "", gabion.MISSING],
            [42, "42", 42.0],
            [0, "0"],
            [False, "false"],
            ['"é\n\ud800', '"é\n\ud800'],
            ["x" * 5_000_000, "é" * 40_000, "(too long)"],
        ):
            left = [client.check({"tenant": value}).remaining for value in same]
            self.assertEqual(left, [5, 4, 3][: len(same)], ascii(same[-1]))

    def test_objects_as_values_share_a_limit_and_cause_a_warning(self):
        client = self.client(Gabiond(self.site, "gabiond.yaml").url)
        with self.assertNoLogs(log):
            for text in ("[object Object]", "<User object at 0x10>"):
                self.assertEqual(client.check({"user": text}).remaining, 5)
        with self.assertLogs(log) as logs:
            values = [{"id": 1}, {"toString": 2}, "(object)"]
            left = [client.check({"user": value}).remaining for value in values]
        self.assertEqual(left, [5, 4, 3])
        self.assertRegex(logs.output[0], "the keys .*user.* have objects as values")

    def test_a_huge_cost_is_denied(self):
        decision = self.client().check({"user": self.name}, cost=1e30)
        self.assertEqual((decision.allowed, decision.retry_after >= 60), (False, True))

    def test_a_mistake_of_the_caller_raises_an_error(self):
        client = self.client()
        for descriptors in (None, "ann", ["ann"]):
            with self.assertRaisesRegex((TypeError, ValueError), "a descriptor must be"):
                client.check(descriptors)
        with self.assertRaisesRegex(ValueError, "a cost must be"):
            client.check({"user": self.name}, cost=-1)
        with self.assertRaisesRegex(ValueError, "a timeout must be"):
            client.check({"user": self.name}, timeout=0)
        with self.assertRaisesRegex(ValueError, "URL must be"):
            self.client(gabiond.ports["json"])

    def test_a_misspelt_option_raises_an_error(self):
        client = self.client()
        decision = client.check({"user": self.name})
        for name, mistake in [
            ("domian", lambda: self.client(domian="api")),
            ("costs", lambda: client.check({"user": self.name}, costs=5)),
            ("tokens", lambda: client.finish(decision, tokens=5)),
        ]:
            with self.assertRaisesRegex((TypeError, ValueError), f"'{name}'"):
                mistake()

    def test_finish_releases_the_slot_once(self):
        client = self.client()
        first = client.check({"job": self.name})
        self.assertTrue(first.slot)
        client.finish(first)
        client.finish(first)
        self.assertTrue(client.check({"job": self.name}).slot)
        self.assertNotIn("slot_unknown", gabiond.log())

    def test_finish_charges_the_cost_or_else_the_estimate(self):
        client = self.client()
        for outcome, left in [({"cost": 30}, 70), ({}, 60), ({"cost": 0}, 60)]:
            client.finish(client.check({"model": self.name}, cost=10), **outcome)
            self.assertEqual(client.check({"model": self.name}, cost=0).remaining, left)

    def test_finish_charges_a_price(self):
        client = self.client(domain="priced")
        client.finish(client.check({"user": self.name}), attributes={"output_tokens": 7})
        self.assertEqual(client.check({"user": self.name}).remaining, 100 - 3 * 7 - 10)

    def test_finish_reports_the_status(self):
        client = self.client(domain="logins")
        for status in (200, 200, 200, 401, 401):
            decision = client.check({"user": self.name})
            self.assertTrue(decision.allowed)
            client.finish(decision, status=status)
        self.assertFalse(client.check({"user": self.name}).allowed)

    def test_a_call_waits_for_its_turn_in_a_queue(self):
        holder = gabion.Client(gabiond.url, timeout=PATIENCE_S)
        held = self.enterContext(holder).check({"vendor": self.name})

        def release():
            wait_for("the waiter", waiting)
            holder.finish(held)

        with ThreadPoolExecutor() as threads:
            released = threads.submit(release)
            turn = self.client(timeout=0.001).check({"vendor": self.name}, timeout=PATIENCE_S)
            released.result()
        self.assertEqual((turn.allowed, turn.error, bool(turn.slot)), (True, None, True))

    def test_it_keeps_its_connection_and_replaces_one_that_is_closed(self):
        relay = Relay(self.site, gabiond)
        client = self.client(relay.url)
        self.assertEqual([client.check({"user": self.name}).remaining for _ in "123"], [5, 4, 3])
        self.assertEqual(relay.connections, 1)
        relay.closes_at_next_call = True
        self.assertEqual(client.check({"user": self.name}).remaining, 2)
        self.assertEqual(relay.connections, 2)

    def test_the_first_call_after_a_restart_gets_a_verdict_on_a_unix_socket(self):
        url = f"unix:{self.site.folder}/json.sock"
        client = self.client(url)
        for _ in range(2):
            member = Gabiond(self.site, "gabiond.yaml", GABION_JSON_BIND=url)
            self.assertEqual(client.check({"user": self.name}).remaining, 5)
            member.stop()

    def assert_admits_and_warns_once(self, client, pattern, has_error=True):
        with self.assertLogs(log) as logs:
            decisions = [client.check({"user": self.name}, cost=7) for _ in range(2)]
        for decision in decisions:
            self.assertEqual((decision.allowed, decision.limit, decision.headers), (True, None, {}))
            self.assertEqual(bool(decision.error), has_error)
        first, *later = logs.records
        self.assertRegex(first.getMessage(), pattern)
        self.assertNotIn(self.name, first.getMessage())
        # A stalled machine can let the throttle's interval pass.
        self.assertTrue(all(record.created - first.created > 9 for record in later), logs.output)

    def test_it_admits_while_gabiond_is_down(self):
        unused = self.enterContext(socket.socket())
        unused.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{unused.getsockname()[1]}"
        self.assert_admits_and_warns_once(self.client(url), f"no verdict from {url}")

    def test_it_admits_while_gabiond_is_slow(self):
        relay = Relay(self.site, gabiond)
        relay.is_silent = True
        self.assert_admits_and_warns_once(self.client(relay.url, timeout=0.05), "timed out")

    def test_it_admits_a_call_that_gabiond_refuses(self):
        self.assert_admits_and_warns_once(self.client(domain=""), "status 400 .*domain")
        self.assert_admits_and_warns_once(self.client(f"{gabiond.url}/wrong"), "status 404")

    def test_it_warns_of_a_wrong_domain_but_not_of_a_dry_run(self):
        pattern = "no rule of the domain 'apj' applied to the keys .*user"
        self.assert_admits_and_warns_once(self.client(domain="apj"), pattern, has_error=False)
        with self.assertNoLogs(log):
            self.assertTrue(self.client().check({"trial": self.name}).allowed)


class Imports(unittest.TestCase):
    def test_the_blocking_client_does_not_load_aiohttp(self):
        script = "import sys, gabion.wsgi; gabion.Client(); assert 'aiohttp' not in sys.modules"
        subprocess.run([sys.executable, "-c", script], check=True)


class Blocking(Contract, unittest.TestCase):
    def create(self, **options):
        return self.enterContext(gabion.Client(**options))

    def test_a_timeout_that_is_not_a_number_raises_an_error(self):
        for timeout in (None, "5"):
            with self.assertRaisesRegex(ValueError, "a timeout must be"):
                self.client(timeout=timeout)

    def test_an_enum_counts_as_its_value_and_a_memory_address_is_no_key(self):
        client = self.client(Gabiond(self.site, "gabiond.yaml").url)
        plan = enum.Enum("Plan", {"FREE": "free"})
        with self.assertLogs(log):
            for same in ([plan.FREE, "free"], [object(), object()]):
                left = [client.check({"user": value}).remaining for value in same]
                self.assertEqual(left, [5, 4])

    def test_a_forked_process_opens_its_own_connection(self):
        relay = Relay(self.site, gabiond)
        client = self.client(relay.url)
        client.check({"user": self.name})
        child = os.fork()
        if child == 0:
            try:
                os._exit(client.check({"user": self.name}).remaining)
            finally:
                os._exit(99)
        self.assertEqual(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), 4)
        self.assertEqual(client.check({"user": self.name}).remaining, 3)
        self.assertEqual(relay.connections, 2)


class Async(Contract, unittest.TestCase):
    def create(self, **options):
        return Awaited(self.enterContext(asyncio.Runner()), gabion.AsyncClient(**options))

    def test_it_serves_one_event_loop_after_another(self):
        client = gabion.AsyncClient(gabiond.url, timeout=PATIENCE_S)
        left = [asyncio.run(client.check({"user": self.name})).remaining for _ in range(2)]
        self.assertEqual(left, [5, 4])

    def test_waiters_do_not_use_up_its_connections(self):
        async def crowd():
            async with gabion.AsyncClient(gabiond.url, timeout=PATIENCE_S) as client:
                await client.check({"vendor": self.name})
                calls = [client.check({"vendor": self.name}) for _ in range(120)]
                waiters = asyncio.gather(*calls)
                await asyncio.to_thread(wait_for, "the waiters", lambda: waiting() == len(calls))
                self.assertEqual((await client.check({"user": self.name})).remaining, 5)
                waiters.cancel()
                await asyncio.gather(waiters, return_exceptions=True)

        asyncio.run(crowd())
        wait_for("the waiters to leave", lambda: waiting() == 0)


class Node(Contract, unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        command = ["node", site.folder / "remote_client.mjs"]
        cls.process = cls.enterClassContext(subprocess.Popen(command, **pipes))

    def create(self, **options):
        return NodeClient(self.process, **options)

    def test_a_cost_in_place_of_the_options_raises_an_error(self):
        with self.assertRaisesRegex(ValueError, "the options of check.* in an object"):
            self.client().call("check", {"user": self.name}, 5)
