"""Runs both providers' Python and JavaScript SDKs through Envoy and nginx, at their defaults."""

import contextlib
import itertools
import json
import os
import subprocess
import sys
import threading
import unittest
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

from gateway import HOST, TIMEOUT_SECONDS, Gateway, Json, avoid_midnight, prerequisite, wait_for

TESTS = Path(__file__).resolve().parent
LANGUAGES = {"python": [sys.executable, TESTS / "client.py"], "js": ["node", TESTS / "client.mjs"]}
PROXIES = ("envoy", "nginx")
APIS = ("chat", "responses", "messages")
ONE_API_OF_EACH_SDK = ("chat", "messages")
# By default, Envoy waits 15 seconds for a whole response, and nginx 60 for its next bytes.
SILENCE_SECONDS = 65


def request(api: str, prompt: str = "hello", limit: int = 100, stream: bool = False) -> Json:
    if api == "responses":
        return {"model": "small", "input": prompt, "max_output_tokens": limit, "stream": stream}
    messages = [{"role": "user", "content": prompt}]
    return {"model": "small", "messages": messages, "max_tokens": limit, "stream": stream}


def text_of(lines: Iterator[Json]) -> str:
    return "".join(line["text"] for line in lines)


class Sdks(unittest.TestCase):
    def setUp(self) -> None:
        self.stack = self.enterContext(contextlib.ExitStack())
        self.users = (f"pro-{number}" for number in itertools.count(1))

    def call(
        self, gateway: Gateway, language: str, api: str, body: Json, user: str, fault: str = ""
    ) -> Iterator[Json]:
        """Starts a client and returns its lines. A client that hangs is killed, which fails."""
        environment = {"PATH": os.environ["PATH"], "NODE_PATH": str(prerequisite("NODE_PATH"))}
        client = subprocess.Popen(
            LANGUAGES[language], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        self.stack.enter_context(client)
        self.stack.callback(client.kill)
        patience = threading.Timer(gateway.seconds_per_answer + TIMEOUT_SECONDS, client.kill)
        patience.start()
        self.stack.callback(patience.cancel)
        headers = {"x-user": user, "x-fault": fault}
        call = {"url": gateway.url, "headers": headers, "api": api, "body": body}
        with client.stdin:
            client.stdin.write(json.dumps(call).encode())

        def lines() -> Iterator[Json]:
            yield from map(json.loads, client.stdout)
            self.assertEqual(client.wait(), 0, "the client failed, or hung until it was killed")

        return lines()

    def cases(self, gateways: list[Gateway], apis: tuple[str, ...]):
        return itertools.product(gateways, LANGUAGES, apis)

    def gateways(self, edits: dict[str, str], seconds_per_answer: int = 0) -> list[Gateway]:
        return [Gateway(self.stack, proxy, edits, seconds_per_answer) for proxy in PROXIES]

    def hold(self, gateway: Gateway, user: str, body: Json) -> HTTPConnection:
        """Returns once the provider has a request that it never answers."""
        connection = HTTPConnection(HOST, gateway.port, timeout=TIMEOUT_SECONDS)
        self.stack.callback(connection.close)
        billed = len(gateway.bill())
        headers = {"x-user": user, "x-fault": "stall"}
        connection.request("POST", "/v1/chat/completions", json.dumps(body), headers)
        wait_for("the provider's bill", lambda: len(gateway.bill()) > billed)
        return connection

    def denials(self, gateway: Gateway) -> int:
        return sum(rule["counts"]["denied"] for rule in gateway.rules())

    def test_a_spent_budget_is_reported_at_once(self) -> None:
        budgets = {
            "output": {"limit": 2000},
            "input": {"prompt": "word " * 12_000},
        }
        for gateway, language, api in self.cases(self.gateways({}), ONE_API_OF_EACH_SDK):
            avoid_midnight()
            user = f"free-{language}-{api}"
            # A client that leaves pays its estimates: most of both budgets.
            self.hold(gateway, user, request("chat", "word " * 12_000, 19_000)).close()
            for budget, options in budgets.items():
                with self.subTest((gateway.proxy, language, api, budget)):
                    before = self.denials(gateway)
                    [line] = self.call(gateway, language, api, request(api, **options), user)
                    self.assertIn(f"daily {budget} tokens", line["denial"])
                    self.assertEqual(self.denials(gateway), before + 1, "the SDK tried again")

    def test_a_request_waits_for_the_estimate_of_a_running_request(self) -> None:
        # Each request reserves most of the budget for a second, and then turns out to be free.
        body = json.dumps(request("chat", limit=16_000, stream=True))
        headers = {"x-user": "free", "x-fault": "error 0"}
        for gateway in self.gateways({}, seconds_per_answer=1):
            connections = [
                HTTPConnection(HOST, gateway.port, timeout=TIMEOUT_SECONDS) for _ in range(2)
            ]
            for connection in connections:
                self.stack.callback(connection.close)
                connection.request("POST", "/v1/chat/completions", body, headers)
            statuses = [connection.getresponse().status for connection in connections]
            self.assertEqual(statuses, [200, 200], gateway.proxy)

    def test_a_request_that_finds_no_slot_is_tried_again(self) -> None:
        gateways = self.gateways({"size: 20, timeout: 30s": "size: 20, timeout: 100ms"})
        for gateway, language, api in self.cases(gateways, ONE_API_OF_EACH_SDK):
            with self.subTest((gateway.proxy, language, api)):
                user = f"free-{language}-{api}"
                for _ in range(2):
                    self.hold(gateway, user, request("chat"))
                before = self.denials(gateway)
                [line] = self.call(gateway, language, api, request(api), user)
                self.assertIn("Send fewer at a time", line["denial"])
                self.assertEqual(self.denials(gateway), before + 3)

    def test_a_long_prompt_and_a_long_answer_pay_the_bill(self) -> None:
        gateways = self.gateways({"2000000r/m": "100000000r/m"})
        for gateway, language, api in self.cases(gateways, APIS):
            # Anthropic's SDKs insist on a stream for longer answers.
            for stream, limit in ((False, 20_000), (True, 128_000)):
                with self.subTest((gateway.proxy, language, api, stream)):
                    avoid_midnight()
                    user = next(self.users)
                    body = request(api, "word " * 900_000, limit, stream)
                    text = text_of(self.call(gateway, language, api, body, user))
                    self.assertTrue(text == "word " * limit, len(text))
                    self.assertEqual(gateway.charged(user), (900_000, limit))

    def test_a_stream_s_text_arrives_before_the_stream_ends(self) -> None:
        for gateway, language, api in self.cases(self.gateways({}), APIS):
            with self.subTest((gateway.proxy, language, api)):
                body = request(api, limit=1000, stream=True)
                lines = self.call(gateway, language, api, body, next(self.users), "stall 4")
                self.assertEqual(next(line["text"] for line in lines if line["text"]), "word " * 50)

    def test_an_answer_may_take_more_than_a_minute(self) -> None:
        calls = []
        gateways = self.gateways({}, SILENCE_SECONDS)
        for gateway, language, api in self.cases(gateways, ONE_API_OF_EACH_SDK):
            body = request(api, stream=api == "messages")
            user = next(self.users)
            calls.append((gateway, user, self.call(gateway, language, api, body, user)))
        for gateway, user, lines in calls:
            with self.subTest((gateway.proxy, user)):
                self.assertEqual(text_of(lines), "word " * 100)
                self.assertEqual(gateway.billed(user), (1, 100), "the SDK tried again")
