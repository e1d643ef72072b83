"""The shop in FastAPI."""

from __future__ import annotations

import os

import shop
from fastapi import APIRouter, BackgroundTasks, FastAPI, HTTPException, Request
from fastapi.middleware.cors import CORSMiddleware
from fastapi.responses import JSONResponse, PlainTextResponse
from gabion.fastapi import Limiter
from starlette.authentication import AuthCredentials, AuthenticationBackend, SimpleUser
from starlette.middleware.authentication import AuthenticationMiddleware


class ByHeader(AuthenticationBackend):
    async def authenticate(self, connection):
        name = connection.headers.get("x-user")
        return (AuthCredentials(), SimpleUser(name)) if name else None


def on_denied(request, decision):
    return PlainTextResponse(decision.rule, 402) if request.headers.get("x-hook") else None


app = FastAPI(default_response_class=PlainTextResponse)
limiter = Limiter(shop.NAME, app, on_denied=on_denied, **shop.OPTIONS)
app.add_middleware(AuthenticationMiddleware, backend=ByHeader())
app.add_middleware(CORSMiddleware, allow_origins=[shop.ORIGIN], allow_headers=["*"])


@app.exception_handler(429)
def too_many(request, error):
    return JSONResponse({"handled": True}, 429)


@app.get("/pid")
@limiter.exempt
def pid():
    return str(os.getpid())


@app.get("/limited")
@limiter.limit("3/year", burst=3, name="limited", key=shop.by_header_later)
async def limited():
    return str(os.getpid())


@app.get("/login")
@limiter.limit("1/day", burst=2, name="login", key=shop.by_header, statuses=[401])
def login(request: Request):
    if shop.login_status(limiter, request) == 401:
        raise HTTPException(401)
    return "welcome"


@app.get("/job")
@limiter.limit(concurrency=1, key=shop.by_header)
def job(request: Request, tasks: BackgroundTasks, fail: bool = False):
    shop.work(request.headers.get("x-gate"))
    tasks.add_task(shop.work, request.headers.get("x-background"))
    if fail:
        raise RuntimeError("the handler fails")
    return "done"


router = APIRouter(dependencies=[limiter.dependency(rules=["quota"], cost=2)])
router.get("/export")(lambda: "exported")
app.include_router(router)


@app.get("/items/{number}")
def item(number: int):
    return PlainTextResponse("item")
