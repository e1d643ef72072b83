"""A FastAPI application with the ASGI middleware, and with a limit on single routes."""

from contextlib import asynccontextmanager

import limits
from fastapi import APIRouter, Depends, FastAPI, Request, WebSocket
from fastapi.responses import PlainTextResponse
from gabion import AsyncClient
from gabion.asgi import RateLimitMiddleware
from gabion.fastapi import RateLimit


@asynccontextmanager
async def lifespan(_):
    yield {"started": "yes"}


app = FastAPI(lifespan=lifespan, default_response_class=PlainTextResponse)
app.add_middleware(RateLimitMiddleware, **limits.options(AsyncClient))

client = AsyncClient(timeout=limits.TIMEOUT_S)
route_limit = RateLimit(key=lambda request: request.path_params, client=client)
router = APIRouter(dependencies=[Depends(route_limit)])


@router.get("/open/user/{user}")
@router.get("/open/job/{job}")
@router.get("/nested/{user}")
async def limited_route():
    return "hello"


@router.websocket("/socket/{user}")
async def greet(socket: WebSocket):
    await socket.accept()
    await socket.close()


app.include_router(router)


@app.get("/open/started")
async def started(request: Request):
    return request.state.started


@app.get("/job/fail")
async def fail():
    raise RuntimeError("the handler fails")


@app.get("/remaining")
async def remaining(request: Request):
    return str(request.scope["gabion"].remaining)


@app.get("/{path:path}")
async def hello():
    return "hello"
