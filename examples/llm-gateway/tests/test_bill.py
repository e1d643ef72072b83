"""Compares what the gateway charges with what the provider bills, in Envoy and in nginx."""

import contextlib
import gzip
import itertools
import json
import os
import socket
import unittest
from collections.abc import Iterable, Iterator, Mapping
from http.client import HTTPConnection, IncompleteRead
from typing import Any

import anthropic
import openai
from gateway import HOST, TIMEOUT_SECONDS, Gateway, Json, avoid_midnight, wait_for

# The SDKs would otherwise follow the machine's proxy settings.
os.environ["no_proxy"] = "*"

CHAT = "/v1/chat/completions"
RESPONSES = "/v1/responses"
MESSAGES = "/v1/messages"
PROMPT = "word " * 9000 + 'Say "grüß dich" \\'
ASK: Json = {"model": "small", "messages": [{"role": "user", "content": PROMPT}]}
BODIES: dict[str, Json] = {
    CHAT: {**ASK, "max_tokens": 200},
    MESSAGES: {**ASK, "max_tokens": 200},
    RESPONSES: {"model": "small", "input": PROMPT, "max_output_tokens": 200},
}
USERS = itertools.count()


def saying(*parts: Json) -> Json:
    return {"model": "small", "messages": [{"role": "user", "content": parts}]}


def image(url: str) -> Json:
    return {"type": "image_url", "image_url": {"url": url}}


def document(**source: object) -> Json:
    return {"type": "document", "source": source}


class InEnvoy(unittest.TestCase):
    proxy = "envoy"
    gateway: Gateway

    @classmethod
    def setUpClass(cls) -> None:
        stack = cls.enterClassContext(contextlib.ExitStack())
        cls.gateway = Gateway(stack, cls.proxy, {"2000000r/m": "100000000r/m"})

    def setUp(self) -> None:
        avoid_midnight()
        self.user = f"free-{next(USERS)}"

    def tearDown(self) -> None:
        self.assertNotRegex(self.gateway.log(), r"\.lua:\d+|\[lua\]|_by_lua|is not a string")

    def use_edited_gateway(self, edits: Mapping[str, str]) -> None:
        self.gateway = Gateway(self.enterContext(contextlib.ExitStack()), self.proxy, edits)

    @contextlib.contextmanager
    def case(self, name: object, plan: str = "free") -> Iterator[None]:
        self.user = f"{plan}-{next(USERS)}"
        with self.subTest(str(name)[:150]):
            yield

    def client_options(self, path: str) -> Json:
        headers = {"x-user": self.user}
        return {"base_url": self.gateway.url + path, "api_key": "none", "default_headers": headers}

    def openai(self) -> Any:
        return self.enterContext(openai.OpenAI(**self.client_options("/v1")))

    def anthropic(self) -> Any:
        return self.enterContext(anthropic.Anthropic(**self.client_options("")))

    def connect(self) -> HTTPConnection:
        connection = HTTPConnection(HOST, self.gateway.port, timeout=TIMEOUT_SECONDS)
        self.addCleanup(connection.close)
        return connection

    def send(
        self, path: str, body: Json | bytes | Iterable[bytes], **headers: str
    ) -> HTTPConnection:
        connection = self.connect()
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        data = json.dumps(body, ensure_ascii=False).encode() if isinstance(body, dict) else body
        connection.request("POST", path, data, {"x-user": self.user, **headers})
        return connection

    def post(self, path: str, body: Json | bytes | Iterable[bytes], **headers: str) -> int:
        response = self.send(path, body, **headers).getresponse()
        with contextlib.suppress(IncompleteRead):
            response.read()
        return response.status

    def assert_pays_the_bill(self) -> None:
        billed = self.gateway.billed(self.user)
        self.assertGreater(billed.input, 0)
        self.assertEqual(self.gateway.charged(self.user), billed)

    def assert_covers_the_bill(self) -> None:
        billed = self.gateway.billed(self.user)
        charged = self.gateway.charged(self.user)
        self.assertGreater(billed.input, 0)
        self.assertGreaterEqual(charged.input, billed.input)
        self.assertGreaterEqual(charged.output, billed.output)

    def assert_is_free(self) -> None:
        self.assertEqual(self.gateway.billed(self.user), (0, 0))
        self.assertEqual(self.gateway.charged(self.user), (0, 0))

    def test_openai_s_sdk_pays_the_bill_for_chats(self) -> None:
        tool = {"type": "function", "function": {"name": "now", "parameters": {"required": []}}}
        limits: list[Json] = [{}, {"max_tokens": None}, {"max_completion_tokens": 70, "n": 8}]
        for options in [*limits, {"tools": [tool]}]:
            with self.case(options):
                chats = self.openai().chat.completions
                answer = chats.create(**ASK, **options)
                self.assert_pays_the_bill()
                stream = chats.create(**ASK, **options, stream=True)
                text = "".join(chunk.choices[0].delta.content or "" for chunk in stream)
                self.assertEqual(text, "".join(choice.message.content for choice in answer.choices))
                self.assert_pays_the_bill()

    def test_a_client_that_asks_for_a_stream_s_usage_gets_it(self) -> None:
        chats = self.openai().chat.completions
        with chats.stream(**ASK, stream_options={"include_usage": True}) as stream:
            usage = stream.get_final_completion().usage
        self.assertEqual(usage.total_tokens, sum(self.gateway.billed(self.user)))
        self.assert_pays_the_bill()

    def test_openai_s_sdk_pays_the_bill_for_responses(self) -> None:
        responses = self.openai().responses
        answer = responses.create(model="small", input=PROMPT)
        self.assert_pays_the_bill()
        history = [*answer.output, *ASK["messages"]]
        with responses.stream(model="small", input=history) as stream:
            self.assertEqual(stream.get_final_response().output_text, answer.output_text)
        self.assert_pays_the_bill()

    def test_openai_s_sdk_pays_the_bill_for_embeddings(self) -> None:
        for count in (1, 100, 2048):
            with self.case(count):
                answer = self.openai().embeddings.create(model="small", input=["a b c"] * count)
                self.assertEqual(len(answer.data), count)
                self.assert_pays_the_bill()

    def test_anthropic_s_sdk_pays_the_bill(self) -> None:
        cached: Json = {"cache_control": {"type": "ephemeral"}}
        for options, is_beta in itertools.product([{}, cached], [False, True]):
            with self.case((options, is_beta)):
                client = self.anthropic().beta if is_beta else self.anthropic()
                answer = client.messages.create(**BODIES[MESSAGES], **options)
                self.assert_pays_the_bill()
                with client.messages.stream(**BODIES[MESSAGES], **options) as stream:
                    self.assertEqual(stream.get_final_text(), answer.content[0].text)
                self.assert_pays_the_bill()

    def test_a_request_that_only_fills_the_prompt_cache_pays_the_bill(self) -> None:
        self.anthropic().messages.create(**ASK, max_tokens=0, cache_control={"type": "ephemeral"})
        self.assertEqual(self.gateway.billed(self.user).output, 0)
        self.assert_pays_the_bill()

    def test_a_stream_s_last_line_needs_no_newline(self) -> None:
        for path, body in BODIES.items():
            with self.case(path):
                response = self.send(path, {**body, "stream": True}, x_fault="cut 2").getresponse()
                self.assertIn("error", json.loads(response.read().splitlines()[-1]))
                self.assert_covers_the_bill()

    def test_the_sdks_retries_in_an_outage_are_free(self) -> None:
        with self.assertRaises(openai.InternalServerError):
            self.openai().chat.completions.create(**ASK, extra_headers={"x-fault": "503"})
        with self.assertRaises(anthropic.OverloadedError):
            self.anthropic().messages.create(**BODIES[MESSAGES], extra_headers={"x-fault": "529"})
        self.assert_is_free()

    def test_the_provider_s_errors_are_free(self) -> None:
        for status in (400, 408, 429, 500, 504):
            with self.case(status):
                self.assertEqual(self.post(CHAT, ASK, x_fault=str(status)), status)
                self.assert_is_free()

    def test_a_budget_stops_a_user_before_the_bill_exceeds_it(self) -> None:
        statuses = [self.post(CHAT, {**BODIES[CHAT], "stream": True}) for _ in range(15)]
        self.assertEqual(set(statuses), {200, 429})
        self.assertLessEqual(self.gateway.billed(self.user).input, 100_000)
        self.assert_pays_the_bill()

    def test_headers_and_framing_do_not_change_the_price(self) -> None:
        body = json.dumps(ASK).encode()
        for headers in (
            {"accept_encoding": "gzip"},
            {"content_type": "text/plain"},
            {"if_match": '"a"', "range": "bytes=0-9"},
            {"if_none_match": "*"},
            {"expect": "100-continue"},
            {"x_envoy_upstream_rq_timeout_ms": "1", "x_forwarded_for": HOST},
            {"x_envoy_retry_on": "retriable-status-codes", "x_envoy_retriable_status_codes": "200"},
        ):
            with self.case(headers):
                self.assertEqual(self.post(CHAT, body, **headers), 200)
                self.assert_pays_the_bill()
        with self.case("chunked"):
            self.assertEqual(self.post(CHAT, [b"\n ", body[:99], body[99:]]), 200)
            self.assert_pays_the_bill()

    def test_large_photos_pass(self) -> None:
        for size in (1_400_000, 50_000_000):
            with self.case(size):
                self.assertEqual(self.post(CHAT, saying(image("data:" + "A" * size))), 200)
                self.assert_pays_the_bill()

    def test_a_broken_stream_covers_the_bill(self) -> None:
        for path, fault, events in itertools.product(BODIES, ["error", "end", "drop"], [1, 4, -1]):
            if (path, fault, events) == (RESPONSES, "error", 1):
                continue  # a refusal, which is free
            with self.case((path, fault, events)):
                self.post(path, {**BODIES[path], "stream": True}, x_fault=f"{fault} {events}")
                self.assert_covers_the_bill()

    def test_a_client_that_leaves_a_stream_covers_the_bill(self) -> None:
        for path, events in itertools.product(BODIES, [1, 4, 6, 7]):
            with self.case((path, events)):
                body = {**BODIES[path], "stream": True, "stream_options": {"include_usage": True}}
                connection = self.send(path, body, x_fault=f"stall {events}")
                data = (line for line in connection.getresponse() if line.startswith(b"data:"))
                self.assertEqual(len(list(itertools.islice(data, events))), events)
                connection.close()
                self.assert_covers_the_bill()

    def leave_before_the_answer(self, path: str, body: Json | bytes) -> None:
        connection = self.send(path, body, x_fault="stall")
        wait_for("the provider's bill", lambda: self.gateway.billed(self.user).input)
        connection.sock.shutdown(socket.SHUT_WR)

    def test_the_estimate_covers_the_bill(self) -> None:
        link = f"http://{HOST}/a"
        picture = {"type": "image", "source": {"type": "url", "url": link}}
        dense = "1,€" * 9000
        requests: list[tuple[str, Json | bytes]] = [
            *BODIES.items(),
            (CHAT, ASK),
            (CHAT, {**ASK, "max_tokens": 500, "n": 8}),
            (CHAT, {**ASK, "max_tokens": 1, "max_completion_tokens": 9000}),
            (CHAT, {**ASK, "max_output_tokens": 1, "metadata": {"max_tokens": 1}}),
            (CHAT, b'{"model": "m", "messages": ["a"], "max_t\\u006fkens": 9e3, "\\u006e": 2.0}'),
            (CHAT, saying({**image(dense), "type": "text", "text": dense})),
            (CHAT, saying(*[image(link)] * 20)),
            (CHAT, saying({"type": "file", "file": {"file_id": "f"}})),
            (MESSAGES, saying({"type": "tool_result", "content": [picture] * 20})),
            (MESSAGES, saying({"type": "tool_use", "input": image(dense)})),
            (MESSAGES, saying(document(type="url", url=link))),
            (MESSAGES, saying(document(type="text", data=dense))),
            (MESSAGES, saying(document(type="content", content=[picture] * 20))),
            (MESSAGES, {**saying(), "tools": [{"type": "bash_20250124"}] * 3}),
            (RESPONSES, {"model": "m", "input": [{"id": "m", "role": None}]}),
            (RESPONSES, {"model": "m", "input": dense, "max_tokens": 1}),
            (RESPONSES, {"model": "m", "input": "a", "tools": [{"type": "function"}]}),
            (RESPONSES, {"model": "m", "input": "a", "previous_response_id": "r"}),
            (RESPONSES, {"model": "m", "input": "a", "conversation": "c"}),
            (RESPONSES, {"model": "m", "input": [{"id": "m"}]}),
            ("/v1/embeddings", {"model": "m", "input": [[1] * 8000]}),
        ]
        for number, (path, body) in enumerate(requests):
            with self.case((number, path, body), plan="pro"):
                self.leave_before_the_answer(path, body)
                self.assert_covers_the_bill()

    def test_a_stream_that_declines_its_usage_pays_the_bill(self) -> None:
        for options in (None, {}, {"include_usage": False}, {"include_usage": None, "a": ["},"]}):
            with self.case(options):
                chats = self.openai().chat.completions
                stream = chats.create(**ASK, stream=True, stream_options=options)
                self.assertTrue(all(chunk.choices for chunk in stream))
                self.assert_pays_the_bill()

    def test_a_null_limit_becomes_the_default(self) -> None:
        names = {CHAT: "max_completion_tokens", RESPONSES: "max_output_tokens"}
        for path, name in names.items():
            decoys = {"metadata": {name: None}, "user": name, "input": f'}}], "{name}": null\\'}
            others = json.dumps({**saying(), **decoys})[1:-1]
            escaped = name.replace("_", "\\u005f")
            for body in (f'{{"{name}":null,{others}}}', f'{{{others}, "{escaped}"\n: null }}'):
                with self.case(body):
                    self.assertEqual(self.post(path, body.encode()), 200)
                    self.assertEqual(self.gateway.billed(self.user).output, 4096)

    def test_ordinary_options_fit_the_free_plan(self) -> None:
        requests: list[tuple[str, Json]] = [
            (CHAT, {"service_tier": "auto", "modalities": ["text"], "audio": None}),
            (RESPONSES, {"prompt_cache_retention": "24h", "tools": [{"type": "apply_patch"}]}),
            (RESPONSES, {"input": [{"role": "user", "type": None, "content": "a"}]}),
            (MESSAGES, {"tools": [{"type": "bash_20250124", "name": "bash"}]}),
            (MESSAGES, saying(document(type="text", data="a"))),
        ]
        for path, options in requests:
            with self.case(options):
                self.assertEqual(self.post(path, {**BODIES[path], **options}), 200)
                self.assert_pays_the_bill()

    def test_the_sdks_show_why_a_request_is_denied(self) -> None:
        with self.assertRaises(openai.RateLimitError) as denial:
            self.openai().chat.completions.create(**ASK, max_tokens=32_000)
        self.assertEqual(denial.exception.type, "rate_limit_error")
        self.assertIn("daily output tokens", denial.exception.message)
        messages = self.anthropic().with_options(max_retries=0).messages
        with self.assertRaisesRegex(anthropic.RateLimitError, "^429 This .*daily input tokens"):
            messages.create(**BODIES[MESSAGES], system="word " * 24_000)
        self.assert_is_free()

    def test_a_stream_that_opens_with_an_error_is_free(self) -> None:
        for path, body in BODIES.items():
            self.assertEqual(self.post(path, {**body, "stream": True}, x_fault="error 0"), 200)
        options = {**BODIES[MESSAGES], "extra_headers": {"x-fault": "error 0"}}
        with self.assertRaises(anthropic.APIStatusError):
            list(self.anthropic().messages.create(**options, stream=True))
        self.assert_is_free()

    def test_a_response_that_is_created_and_then_refused_is_free(self) -> None:
        self.post(RESPONSES, {**BODIES[RESPONSES], "stream": True}, x_fault="error 1")
        self.assert_is_free()

    def test_a_failed_response_pays_the_usage_that_it_reports(self) -> None:
        for events in (0, 4):
            self.post(RESPONSES, {**BODIES[RESPONSES], "stream": True}, x_fault=f"fail {events}")
            self.assert_pays_the_bill()

    def test_a_running_count_is_final_only_in_the_last_event(self) -> None:
        body = {**BODIES[CHAT], "stream": True, "stream_options": {"continuous_usage_stats": True}}
        list(self.openai().chat.completions.create(**body))
        self.assert_pays_the_bill()
        self.post(CHAT, {**body, "n": 2}, x_fault="end -2")
        self.assert_covers_the_bill()

    def test_the_gateway_s_timeout_covers_the_bill(self) -> None:
        self.use_edited_gateway({"600s": "2s"})
        self.assertEqual(self.post(CHAT, ASK, x_fault="stall"), 524)
        self.assert_covers_the_bill()
        with self.case("Envoy answers gRPC calls with other statuses"):
            self.post(CHAT, ASK, x_fault="stall", content_type="application/grpc")
            if self.proxy == "envoy":
                self.assert_is_free()
            else:
                self.assert_covers_the_bill()
        with self.case("a malformed second request"):
            connection = self.send(CHAT, ASK, x_fault="stall")
            wait_for("the provider's bill", lambda: self.gateway.billed(self.user).input)
            connection.send(b"\0 not HTTP\r\n\r\n")
            self.assert_covers_the_bill()

    def test_what_cannot_be_priced_is_refused(self) -> None:
        fields = [
            *(f'"max_tokens": {odd}' for odd in ("-1", "0", "1.5", '"9"', "1e999", "NaN", "true")),
            *(f'"n": {odd}' for odd in ("-1", "0", '"8"', "[8]")),
            '"max_tokens": 9000, "max_tokens": null',
            '"modalities": ["text", "audio"]',
            '"tools": [{"type": "code_execution_20250825"}]',
            '"max_tokens": 9000, "max_tokens": 1',
            '"n": 8, "\\u006e": 1',
            '"N": 8',
            '"input": [{"type": "input_file", "type": "input_text"}]',
            '"background": true',
            '"best_of": 8',
            '"web_search_options": {}',
            '"tools": [{"type": "web_search"}]',
            '"input": [{"type": "additional_tools", "tools": [{"type": "web_search"}]}]',
            '"system": [{"type": "tool_addition", "tool": {"definition": {"type": "web_fetch"}}}]',
            '"metadata": ' + "[" * 5000 + "]" * 5000,
        ]
        whole = json.dumps(ASK)
        bodies = [f"{{{field}, {whole[1:]}".encode() for field in fields]
        bodies += [b"", b"[]", b"{}", b"7", whole.encode("utf-16"), whole.encode() * 2]
        for body in bodies:
            with self.case(body):
                # The provider would answer 503.
                self.assertEqual(self.post(CHAT, body, x_fault="503"), 400)
                self.assert_is_free()
        zipped = gzip.compress(whole.encode())
        self.assertEqual(self.post(CHAT, zipped, content_encoding="gzip", x_fault="503"), 400)

    def test_other_paths_and_spellings_are_refused(self) -> None:
        for path in (
            "/v1/batches",
            "/v1//messages",
            "//v1/messages",
            "/V1/messages",
            "/v1/messages/",
            "/v1/%6dessages",
            "/v1/embeddings/../messages",
            "/gabion/../v1/messages",
            "/v1/messages?/v1/embeddings",
        ):
            with self.case(path):
                self.assertEqual(self.post(path, saying(), x_fault="503"), 404)

    def test_a_request_needs_exactly_one_user(self) -> None:
        body = json.dumps(ASK).encode()
        for users in ([], [""], ["ann", "bob"], ["", "ann"], ["a" * 5000], ["\xff"]):
            with self.case(users):
                connection = self.connect()
                connection.putrequest("POST", CHAT)
                for user in users:
                    connection.putheader("x-user", user)
                connection.putheader("content-length", str(len(body)))
                connection.endheaders(body)
                self.assertEqual(connection.getresponse().status, 401)

    def wait_for_waiters(self, count: int) -> None:
        def waiting() -> int:
            return sum((rule.get("queue") or {}).get("waiting", 0) for rule in self.gateway.rules())

        wait_for(f"{count} waiters", lambda: waiting() == count)

    def test_requests_that_reserve_a_whole_context_run_together(self) -> None:
        self.use_edited_gateway({})
        requests: list[Json] = [
            {"previous_response_id": "r"},
            {"input": [{"type": "reasoning", "id": "r"}]},
            {"input": [{"type": "input_file", "file_data": "A" * 5_000_000}]},
        ]
        for options in requests * 2:
            self.send(RESPONSES, {"model": "m", **options}, x_user="pro-1", x_fault="stall")
        wait_for("all to reach the provider", lambda: len(self.gateway.bill()) == 6)

    def test_users_take_turns_at_the_provider_s_quota(self) -> None:
        # One reservation fills the bucket, so a stalled request holds up all the others.
        self.use_edited_gateway({"burst: 2000000": "burst: 15000"})
        stalled = self.send(CHAT, BODIES[CHAT], x_fault="stall")
        wait_for("the first request", self.gateway.bill)
        waiters = []
        for user in ["pro-1"] * 6 + ["pro-2"] * 2:
            waiters.append(self.send(CHAT, BODIES[CHAT], x_user=user))
            self.wait_for_waiters(len(waiters))
        stalled.close()
        self.assertEqual([waiter.getresponse().status for waiter in waiters], [200] * 8)
        order = [user for user, _ in self.gateway.bill()]
        self.assertEqual(order[-3:], ["pro-1"] * 3, order)

    def test_a_user_s_own_waiters_leave_the_provider_s_quota_to_others(self) -> None:
        self.use_edited_gateway({"burst: 2000000": "burst: 12500"})
        body = {**saying(), "max_tokens": 15_000}
        for _ in range(8 + 10):
            self.send(CHAT, body, x_user="pro-1", x_fault="stall")
        self.wait_for_waiters(10)
        self.assertEqual(self.post(CHAT, body), 200)
        self.wait_for_waiters(10)


class InNginx(InEnvoy):
    proxy = "nginx"
