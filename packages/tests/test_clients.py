"""Runs the same tests on the two Python clients and the Node client, against a real gabiond."""

import asyncio
import enum
import json
import logging
import os
import signal
import socket
import subprocess
import sys
import time
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import gabion
from relay import Relay
from servers import PATIENCE_S, Gabiond, Site, wait_for

log = logging.getLogger("gabion")
# The Node client's errors arrive as ValueError.
REFUSALS = (gabion.GabionError, ValueError)


def setUpModule():
    global site, gabiond
    site = unittest.enterModuleContext(Site()).with_sources()
    gabiond = Gabiond(site, "gabiond.yaml")


def waiting():
    return gabiond.waiting("queued")


def with_verdict(client, attributes):
    decision = client.check(attributes)
    return None if decision.error else decision


class Awaited:
    """An AsyncClient with blocking methods."""

    def __init__(self, runner, client):
        self.runner = runner
        self.client = client

    def __getattr__(self, name):
        method = getattr(self.client, name)
        return lambda *args, **options: self.runner.run(method(*args, **options))

    def turn(self, *args, **options):
        async def enter():
            async with self.client.wait(*args, **options) as decision:
                return decision

        return self.runner.run(enter())


class BlockingClient(gabion.Client):
    def turn(self, *args, **options):
        with self.wait(*args, **options) as decision:
            return decision


class NodeClient:
    """The Node client, with the names and units of the Python client."""

    def __init__(self, process, **options):
        self.process = process
        self.call("create", self.in_ms(options))

    @staticmethod
    def in_ms(options):
        if "timeout" in options:
            options["timeoutMs"] = options.pop("timeout") * 1000
        if "on_error" in options:
            options["onError"] = options.pop("on_error")
        if "will_report" in options:
            options["willReport"] = options.pop("will_report")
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
        return self.decision(self.call("check", descriptors, self.in_ms(options)))

    def turn(self, descriptors, **options):
        return self.decision(self.call("wait", descriptors, self.in_ms(options)))

    @staticmethod
    def decision(fields):
        unset = dict.fromkeys(["rule", "limit", "remaining", "slot", "body", "error"])
        return SimpleNamespace(**unset | fields, retry_after=fields["retryAfterMs"] / 1000)

    def usage(self, rule, attributes):
        return SimpleNamespace(**self.call("usage", rule, attributes))

    def reset(self, rule, attributes):
        return self.call("reset", rule, attributes)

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
        self.assertEqual((denial.allowed, denial.rule, denial.status), (False, "per-user", 429))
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

    def test_a_call_whose_turn_does_not_come_by_its_timeout_is_denied(self):
        self.assertTrue(self.client().check({"paced": self.name}).allowed)
        denial = self.client().check({"paced": self.name}, timeout=60)
        self.assertEqual((denial.allowed, denial.error, denial.rule), (False, None, "paced"))

    def test_only_the_named_rules_count(self):
        client = self.client()
        both = {"user": self.name, "address": self.name}
        self.assertEqual(client.check(both, rules=["per-address"]).remaining, 8)
        self.assertEqual(client.check(both).remaining, 5)

    def test_usage_counts_nothing_and_a_reset_needs_the_token(self):
        client = self.client()
        key = {"user": self.name}
        client.check(key, cost=2)
        for _ in range(2):
            usage = client.usage("per-user", key)
            self.assertEqual((usage.used, usage.limit, usage.remaining), (2, 6, 4))
        with self.assertRaisesRegex(REFUSALS, "token"):
            client.reset("per-user", key)
        with self.assertRaisesRegex(REFUSALS, "did you mean per-user"):
            client.usage("per-usr", key)
        token = Path(gabiond.state["STATE_DIRECTORY"], "admin-token").read_text().strip()
        self.assertTrue(self.client(token=token).reset("per-user", key))
        self.assertEqual(client.check(key).remaining, 5)

    def test_wait_returns_each_turn_and_never_admits_without_a_verdict(self):
        client = self.client()
        for _ in range(3):
            self.assertEqual(client.turn({"spaced": self.name}).rule, "spaced")
        with self.assertRaises(REFUSALS):
            client.turn({"user": self.name}, cost=7)
        with self.assertRaises(REFUSALS):
            client.turn({"usr": self.name})
        with self.assertRaises(REFUSALS), self.assertLogs(log):
            self.client(self.unused_url(), timeout=0.05).turn({"user": self.name}, timeout=0.1)

    def test_it_keeps_its_connection(self):
        relay = Relay(self.site, gabiond)
        client = self.client(relay.url)
        self.assertEqual([client.check({"user": self.name}).remaining for _ in "123"], [5, 4, 3])
        self.assertEqual(relay.connections, 1)

    def test_a_call_whose_answer_is_lost_gets_a_verdict_and_counts_once(self):
        relay = Relay(self.site, gabiond)
        client = self.client(relay.url)
        client.check({"user": self.name})
        relay.closes_at_next_answer = True
        self.assertIsNone(client.check({"user": self.name}).error)
        self.assertEqual(client.check({"user": self.name}).remaining, 3)
        relay.closes_at_next_call = True
        self.assertFalse(client.check({"user": self.name}, cost=4).allowed)

    def test_it_counts_at_the_next_url_when_a_gabiond_has_stopped(self):
        first = Gabiond(self.site, "gabiond.yaml")
        client = self.client([self.unused_url(), first.url, gabiond.url])
        client.check({"user": self.name}, cost=3)
        first.stop()
        self.assertEqual([client.check({"user": self.name}).remaining for _ in "12"], [5, 4])

    def test_a_call_during_a_restart_waits_for_the_new_gabiond(self):
        url = f"unix:{self.site.folder}/json.sock"
        client = self.client(url)
        with ThreadPoolExecutor() as threads:
            started = threads.submit(Gabiond, self.site, "gabiond.yaml", GABION_JSON_BIND=url)
            self.assertEqual(client.check({"user": self.name}).remaining, 5)
            started.result()

    def test_it_asks_a_silent_gabiond_no_more_until_that_answers_again(self):
        member = Gabiond(self.site, "gabiond.yaml")
        client = self.client(member.url)
        client.check({"user": self.name})
        member.pause()
        with self.assertLogs(log):
            self.assertIn("timed out", client.check({"user": "other"}, timeout=0.05).error)
            # This would otherwise wait for the client's own timeout, and gabiond would count it.
            self.assertIn("timed out", client.check({"user": self.name}).error)
            member.child.send_signal(signal.SIGCONT)
            decision = wait_for("a verdict", lambda: with_verdict(client, {"user": self.name}))
        self.assertEqual(decision.remaining, 4)

    def unused_url(self):
        unused = self.enterContext(socket.socket())
        unused.bind(("127.0.0.1", 0))
        return f"http://127.0.0.1:{unused.getsockname()[1]}"

    def test_it_can_deny_while_gabiond_is_down(self):
        client = self.client(self.unused_url(), timeout=0.05, on_error="deny")
        with self.assertLogs(log):
            denial = client.check({"user": self.name})
        self.assertEqual((denial.allowed, denial.status, bool(denial.error)), (False, 503, True))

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
        url = self.unused_url()
        self.assert_admits_and_warns_once(self.client(url, timeout=0.05), f"no verdict from {url}")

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
    def test_the_blocking_client_does_not_load_asyncio(self):
        script = "import sys, gabion.wsgi; gabion.Client(); assert 'asyncio' not in sys.modules"
        subprocess.run([sys.executable, "-c", script], check=True)


class Blocking(Contract, unittest.TestCase):
    def create(self, **options):
        return self.enterContext(BlockingClient(**options))

    def test_a_timeout_that_is_not_a_number_raises_an_error(self):
        for timeout in (float("inf"), "5"):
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

    def test_a_busy_event_loop_is_no_timeout(self):
        async def ask_while_busy():
            client = gabion.AsyncClient(gabiond.url, timeout=0.001)
            call = asyncio.create_task(client.check({"user": self.name}, rules=["per-user"]))
            while not call.done():
                await asyncio.sleep(0)
                # The loop is blocked for a whole call of another client, which gabiond answers.
                other.check({"bench": "all"})
                time.sleep(0.01)
            return call.result()

        other = self.enterContext(gabion.Client(gabiond.url, timeout=PATIENCE_S))
        self.assertEqual(asyncio.run(ask_while_busy()).remaining, 5)

    def test_waiters_share_its_connection_and_hold_up_no_other_call(self):
        relay = Relay(self.site, gabiond)

        async def crowd():
            async with gabion.AsyncClient(relay.url, timeout=PATIENCE_S) as client:
                await client.check({"vendor": self.name})
                calls = [client.check({"vendor": self.name}) for _ in range(120)]
                waiters = asyncio.gather(*calls)
                await asyncio.to_thread(wait_for, "the waiters", lambda: waiting() == len(calls))
                self.assertEqual((await client.check({"user": self.name})).remaining, 5)
                waiters.cancel()
                await asyncio.gather(waiters, return_exceptions=True)

        asyncio.run(crowd())
        wait_for("the waiters to leave", lambda: waiting() == 0)
        self.assertEqual(relay.connections, 1)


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
