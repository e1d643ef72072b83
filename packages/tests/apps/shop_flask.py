"""The shop in Flask."""

import os

import shop
from flask import Flask, abort, request
from flask_cors import CORS
from flask_login import LoginManager, UserMixin
from gabion.flask import Limiter


def on_denied(request, decision):
    return (decision.rule, 402) if request.headers.get("x-hook") else None


app = Flask(__name__)
limiter = Limiter(shop.NAME, app, on_denied=on_denied, **shop.OPTIONS)
CORS(app, origins=[shop.ORIGIN])
login_manager = LoginManager(app)


@login_manager.request_loader
def user_of(request):
    if not request.headers.get("x-user"):
        return None
    user = UserMixin()
    user.id = request.headers["x-user"]
    return user


@app.errorhandler(429)
def too_many(error):
    return {"handled": True}, 429


@app.get("/pid")
@limiter.exempt
def pid():
    return str(os.getpid())


@app.get("/limited")
@limiter.limit("3/year", burst=3, name="limited", key=shop.by_header_later)
def limited():
    return str(os.getpid())


@app.get("/login")
@limiter.limit("1/day", burst=2, name="login", key=shop.by_header, statuses=[401])
def login():
    if shop.login_status(limiter, request) == 401:
        abort(401)
    return "welcome"


@app.get("/job")
@limiter.limit(concurrency=1, key=shop.by_header)
def job():
    shop.work(request.headers.get("x-gate"))
    if "fail" in request.args:
        raise RuntimeError("the handler fails")
    return "done"


@app.get("/export")
@limiter.limit(rules=["quota"], cost=2)
def export():
    return "exported"


@app.get("/items/<int:number>")
def item(number):
    return "item"
