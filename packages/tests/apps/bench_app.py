"""A Flask and a FastAPI application under the limiter that $LIMITER names, for bench.py."""

import os

KIND = os.environ["LIMITER"]
RATE = "100000000/hour"


def user(request):
    return request.headers["x-user"]


def attributes(request):
    return {"bench": request.headers.get("x-user")}


def flask():
    import flask_limiter
    import gabion.flask
    import gabion.wsgi
    from flask import Flask, request

    app = Flask(__name__)
    app.get("/")(lambda: "hello")
    if KIND == "Gabion's middleware":
        app.wsgi_app = gabion.wsgi.RateLimitMiddleware(app.wsgi_app, key=attributes)
    elif KIND == "Gabion's Limiter":
        gabion.flask.Limiter("flask", app, default=RATE, key=user)
    elif KIND != "none":
        options = {"default_limits": [RATE], "storage_uri": os.environ["REDIS_URL"]}
        app.limiter = flask_limiter.Limiter(lambda: user(request), app=app, **options)
    return app


def fastapi():
    from fastapi import FastAPI

    app = FastAPI()
    if KIND == "Gabion's middleware":
        from gabion.asgi import RateLimitMiddleware

        app.add_middleware(RateLimitMiddleware, key=attributes)
    elif KIND == "Gabion's Limiter":
        from gabion.fastapi import Limiter

        Limiter("fastapi", app, default=RATE, key=user)
    elif KIND != "none":
        from slowapi import Limiter
        from slowapi.middleware import SlowAPIASGIMiddleware

        options = {"default_limits": [RATE], "storage_uri": os.environ["REDIS_URL"]}
        app.state.limiter = Limiter(user, **options)
        app.add_middleware(SlowAPIASGIMiddleware)

    @app.get("/")
    async def hello():
        return "hello"

    return app
