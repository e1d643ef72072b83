"""Prints the time that each middleware adds to a request: bench.py [REQUESTS].

One client sends one request at a time, in turn to a limited route and to a route whose `key` skips
the call to gabiond. Everything runs on loopback.
"""

import http.client
import statistics
import sys
import time

from servers import PATIENCE_S, App, Gabiond, Site, gunicorn, node, uvicorn

WARM_UP = 500
THREADS = ("--threads", 2)
CASES = [
    ("FastAPI, ASGI middleware", uvicorn("fastapi_app:app"), "/bench"),
    ("FastAPI, dependency", uvicorn("fastapi_app:app"), "/open/bench/all"),
    ("Django, ASGI middleware", uvicorn("django_app:asgi"), "/bench"),
    ("Django, WSGI middleware", gunicorn("django_app:wsgi", *THREADS), "/bench"),
    ("Flask, WSGI middleware", gunicorn("flask_app:app", *THREADS), "/bench"),
    ("Express", node("express_app.cjs"), "/bench"),
]


def time_us(connection, path, is_limited):
    start = time.perf_counter()
    connection.request("GET", path)
    response = connection.getresponse()
    response.read()
    elapsed = time.perf_counter() - start
    assert response.status == 200
    assert bool(response.getheader("x-ratelimit-limit")) == is_limited, "gabiond gave no verdict"
    return elapsed * 1e6


def main(requests):
    print(f"Microseconds, over {requests} requests of each kind")
    print(f"{'':26}{'median without':>16}{'with':>8}{'added':>8}{'p99 without':>14}{'with':>8}")
    with Site().with_sources() as site:
        gabiond = Gabiond(site, "gabiond.yaml")
        for name, command, path in CASES:
            app = App(site, command, gabiond.url)
            connection = http.client.HTTPConnection(app.address, timeout=PATIENCE_S)
            pairs = [
                (time_us(connection, "/open", False), time_us(connection, path, True))
                for _ in range(WARM_UP + requests)
            ]
            connection.close()
            app.stop()
            times = zip(*pairs[WARM_UP:], strict=True)
            bare, limited = (statistics.quantiles(kind, n=100) for kind in times)
            medians = f"{bare[49]:16.0f}{limited[49]:8.0f}{limited[49] - bare[49]:8.0f}"
            print(f"{name:26}{medians}{bare[98]:14.0f}{limited[98]:8.0f}", flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 3000)
