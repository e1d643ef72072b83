"""A Flask application with the WSGI middleware, behind a proxy on loopback."""

import limits
from flask import Flask, request
from gabion import Client
from gabion.wsgi import RateLimitMiddleware
from werkzeug.middleware.proxy_fix import ProxyFix

options = limits.options(Client)
# Under `gunicorn --preload`, the workers inherit this call's connection.
options["client"].check({"bench": "before the fork"})

app = Flask(__name__)
app.config["PROPAGATE_EXCEPTIONS"] = True
app.wsgi_app = ProxyFix(RateLimitMiddleware(app.wsgi_app, **options))


@app.get("/job/fail")
def fail():
    raise RuntimeError("the handler fails")


@app.get("/remaining")
def remaining():
    return str(request.environ["gabion"].remaining)


@app.get("/")
@app.get("/<path:path>")
def hello(path=""):
    return "hello"
