"""Prints the CPU time that each limiter adds to an application's request: bench.py [ROUNDS].

The limiters take short turns in a seeded order, and each figure is the median difference to the
turn without a limiter. The peers keep their counts in Redis. Everything runs on this machine.
"""

import os
import random
import socket
import statistics
import sys
from pathlib import Path

from servers import PATIENCE_S, App, Gabiond, Process, Site, gunicorn, node, uvicorn, wait_for

TURN = 96
GABION = ["Gabion's middleware", "Gabion's Limiter"]
NODE_PEERS = ["express-rate-limit", "rate-limiter-flexible"]
FLASK = gunicorn("bench_app:flask()", "--threads", 2, "--keep-alive", 300)
# The name, the command, the peers, and the requests at a time.
CASES = [
    ("Flask", FLASK, ["Flask-Limiter"], 1),
    ("FastAPI", uvicorn("bench_app:fastapi", "--factory"), ["slowapi"], 1),
    ("Express", node("bench_app.cjs"), NODE_PEERS, 1),
    ("Express, 16 at a time", node("bench_app.cjs"), NODE_PEERS, 16),
]

draw = random.Random(1)


def cpu_us(pid):
    """Of a process, and of the workers that it has forked."""
    total = 0
    for task in Path(f"/proc/{pid}/task").iterdir():
        total += int((task / "schedstat").read_text().split()[0]) / 1000
        total += sum(cpu_us(child) for child in (task / "children").read_text().split())
    return total


def send(app, limiter, count, at_once):
    """Returns the application's CPU time for each request."""
    host, port = app.address.split(":")
    connections = [socket.create_connection((host, port), PATIENCE_S) for _ in range(at_once)]
    before = cpu_us(app.child.pid)
    for _ in range(count // at_once):
        for connection in connections:
            headers = f"host: a\r\nx-limiter: {limiter}\r\nx-user: {draw.randrange(1000)}"
            connection.sendall(f"GET / HTTP/1.1\r\n{headers}\r\n\r\n".encode())
        for connection in connections:
            response = b""
            while b"hello" not in response:
                response += connection.recv(4096)
                assert response.startswith(b"HTTP/1.1 200"), app.log()
            assert limiter not in GABION or b"x-ratelimit-limit" in response, app.log()
    spent = cpu_us(app.child.pid) - before
    for connection in connections:
        connection.close()
    return spent / count


def start(site, command, limiters, url, redis_url):
    """The application for each limiter."""
    env = {"REDIS_URL": redis_url, "NODE_PATH": f"{os.environ['FRAMEWORKS']}/node_modules"}
    if command[0] == "node":
        return dict.fromkeys(limiters, App(site, command, "", BENCH_URL=url, **env))
    return {
        limiter: App(site, command, url if limiter == GABION[0] else "", LIMITER=limiter, **env)
        for limiter in limiters
    }


def measure(apps, at_once, rounds):
    for limiter, app in apps.items():
        send(app, limiter, 3200, at_once)
    times = {limiter: [] for limiter in apps}
    for _ in range(rounds):
        for limiter in draw.sample(list(apps), len(apps)):
            times[limiter].append(send(apps[limiter], limiter, TURN, at_once))
    return {
        limiter: statistics.median(a - b for a, b in zip(own, times["none"], strict=True))
        for limiter, own in times.items()
    }


def main(rounds):
    with Site().with_sources() as site:
        # It would hide the package of that name, which the Python peers import.
        (site.folder / "limits.py").unlink()
        gabiond = Gabiond(site, "gabiond.yaml")
        redis = Process(site, ["redis-server", "--bind", "127.0.0.1", "--port", free_port()], {})
        wait_for("Redis", lambda: "Ready to accept" in redis.log())
        redis_url = f"redis://127.0.0.1:{redis.child.args[-1]}"
        for name, command, peers, at_once in CASES:
            apps = start(site, command, ["none", *GABION, *peers], gabiond.url, redis_url)
            added = measure(apps, at_once, rounds)
            best = min(added[peer] for peer in peers)
            print(name)
            for limiter in GABION + peers:
                ratio = added[limiter] / best
                print(f"  {limiter:24}{added[limiter]:5.0f} µs{ratio:6.2f} of the best peer")
            for app in apps.values():
                app.stop()


def free_port():
    """Redis takes port 0 to mean no port."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return str(listener.getsockname()[1])


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 60)
