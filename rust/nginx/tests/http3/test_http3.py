"""Limits, delays and queues over HTTP/3, where a request has no socket of its own."""

import random
import tempfile
import time

from quic_site import Client, Site


def close(client, _stream):
    client.close()


class Limits(Site):
    async def test_streams_of_several_connections_share_a_limit(self):
        first = await self.start(
            "gabion_limit_rule r $binary_remote_addr rate=1r/d burst=10;",
            "location / { gabion_limit r; empty_gif; }")
        self.assertEqual((await first.headers(first.send("/")))["x-ratelimit-remaining"], "9")
        clients = [first, *[await self.connect() for _ in range(3)]]
        sent = [(client, client.send("/")) for client in clients * 8]
        statuses = [await client.status(stream) for client, stream in sent]
        self.assertEqual(sorted(statuses), [200] * 9 + [429] * 23)
        denial = await first.headers(first.send("/", body=bytes(500_000)))
        self.assertEqual(denial[":status"], "429")
        self.assertGreater(int(denial["retry-after"]), 80_000)

    async def test_verdicts_are_those_of_limit_req(self):
        key = "$host$request_method$http_x_user$cookie_b"
        client = await self.start(
            f"""limit_req_zone {key} zone=stock:1m rate=1r/m;
                gabion_limit_req_zone {key} zone=ours:1m rate=1r/m;""",
            """location /stock { limit_req zone=stock burst=2 nodelay; empty_gif; }
               location /ours { gabion_limit_req zone=ours burst=2 nodelay; empty_gif; }""")
        draw = random.Random(1).choice
        seen = set()
        for _ in range(40):
            headers = [("x-user", draw("ab")), ("cookie", "a=1"), ("cookie", "b=" + draw("12"))]
            stock = await client.get("/stock", headers=headers)
            self.assertEqual(await client.get("/ours", headers=headers), stock)
            seen.add(stock)
        self.assertEqual(seen, {200, 503})

    async def test_a_cost_from_the_response_is_charged(self):
        client = await self.start(
            "gabion_limit_rule r $host rate=1r/d burst=100 reserve=10 cost=$upstream_http_x_cost;",
            "location / { gabion_limit r; proxy_pass http://localhost; }")
        stream = client.send("/")
        (await self.arrival("/")).finish("X-Cost: 95\r\n")
        self.assertEqual(await client.status(stream), 200)
        self.assertEqual(await client.get("/"), 429)

    async def test_a_closed_connection_is_charged_as_a_hang_up(self):
        rules = self.enterContext(tempfile.NamedTemporaryFile("w", suffix=".yaml"))
        rules.write("""limits: [{name: r, domain: edge, match: request, rate: 1r/d, burst: 1,
            descriptors: [{key: host}], charge: {after: response, status: [499]}}]""")
        rules.flush()
        client = await self.start(
            f"gabion_rules_file {rules.name}; gabion_domain edge;",
            "location / { proxy_pass http://localhost; } location /gif { empty_gif; }")
        leaver = await self.connect()
        leaver.send("/")
        await self.arrival("/")
        leaver.close()
        await self.ended(1)
        self.assertEqual(await client.get("/gif"), 429)

    async def test_an_upload_that_no_upstream_received_pays_no_estimate(self):
        client = await self.start(
            """gabion_limit_rule r $host rate=1r/d burst=10 reserve=10 cost=$upstream_http_x_cost;
               gabion_limit r;""",
            "location / { proxy_pass http://localhost; } location /gif { empty_gif; }")
        leaver = await self.connect()
        leaver.send("/", body=b"x", ends=False)
        self.assertEqual(await leaver.get("/gif"), 429)
        leaver.close()
        await self.ended(2)
        self.assertEqual(await client.get("/gif"), 200)

    async def test_a_key_gets_a_warning_exactly_if_it_limits_nobody(self):
        keys = ["$connection", "$binary_remote_addr$remote_port", "$http_host", "$host"]
        rules = {f"r{number}": key for number, key in enumerate(keys)}
        client = await self.start(
            "".join(f"gabion_limit_rule {r} k:{rules[r]} rate=1r/d burst=1;" for r in rules),
            "".join(f"location /{r} {{ gabion_limit {r}; empty_gif; }}" for r in rules))
        log = (self.folder / "error.log").read_text()
        for rule, key in rules.items():
            statuses = [await client.get(f"/{rule}") for _ in range(2)]
            self.assertEqual(statuses, [200, 200 if f"depends on {key}," in log else 429], key)


class Delays(Site):
    async def test_delayed_uploads_arrive_whole_and_no_faster_than_the_rate(self):
        client = await self.start(
            "gabion_limit_req_zone $host zone=r:1m rate=4r/s;",
            "location / { gabion_limit_req zone=r burst=10; proxy_pass http://localhost; }")
        body = random.Random(1).randbytes(100_000)
        start = time.monotonic()
        streams = [client.send("/", body=body) for _ in range(6)]
        for number in range(6):
            running = await self.arrival("/")
            self.assertGreater(time.monotonic() - start, number / 4 - 0.05)
            self.assertEqual(running.body, body)
            running.finish()
        self.assertEqual([await client.status(stream) for stream in streams], [200] * 6)

    async def leave_while_delayed(self, leave):
        client = await self.start(
            "gabion_limit_rule r $host rate=1r/d burst=2 delay=0;",
            "location / { gabion_limit r; empty_gif; }")
        self.assertEqual(await client.get("/"), 200)
        stream = client.send("/")
        self.assertEqual(await client.get("/"), 429)
        leave(client, stream)
        await self.ended(3)

    async def test_a_closed_connection_ends_the_delay(self):
        await self.leave_while_delayed(close)

    async def test_a_cancelled_stream_ends_the_delay(self):
        await self.leave_while_delayed(Client.cancel)


class Queues(Site):
    async def fill(self, options="queue=2 queue_timeout=1h"):
        """Returns a client, and its request that holds the only slot."""
        client = await self.start(
            f"gabion_limit_rule q $host concurrency=1 {options};",
            "location / { gabion_limit q; proxy_pass http://localhost; }")
        client.send("/holder")
        return client, await self.arrival("/holder")

    async def test_uploads_of_one_connection_are_served_in_order(self):
        client, running = await self.fill("queue=8 queue_timeout=1h")
        body = random.Random(1).randbytes(200_000)
        streams = []
        for number in range(8):
            streams.append(client.send(f"/{number}", body=body))
            await self.waiting(number + 1)
        self.assertEqual(await client.get("/surplus"), 429)
        for number in range(8):
            running.finish()
            running = await self.arrival(f"/{number}")
            self.assertEqual(running.body, body)
        running.finish()
        self.assertEqual([await client.status(stream) for stream in streams], [200] * 8)

    async def test_a_waiter_times_out(self):
        client, _running = await self.fill("queue=2 queue_timeout=100ms")
        self.assertEqual(await client.get("/late"), 429)

    async def leave_while_queued(self, leave):
        client, running = await self.fill()
        leaver = await self.connect()
        stream = leaver.send("/leaver")
        await self.waiting(1)
        client.send("/next")
        await self.waiting(2)
        leave(leaver, stream)
        await self.waiting(1)
        running.finish()
        await self.arrival("/next")

    async def test_a_closed_connection_frees_its_place(self):
        await self.leave_while_queued(close)

    async def test_a_cancelled_stream_frees_its_place(self):
        await self.leave_while_queued(Client.cancel)

    async def test_a_cancelled_holder_hands_its_slot_on(self):
        client, _running = await self.fill()
        client.send("/next")
        await self.waiting(1)
        client.cancel(0)
        await self.arrival("/next")
