"""The middleware options of the Python test applications. express_app.cjs has the same."""

# A busy machine must not make a test fail open.
TIMEOUT_S = 120


def key(request):
    if request.path.startswith("/open"):
        return []
    if request.path == "/address":
        return {"address": request.address}
    if request.path.startswith("/job"):
        return {"job": request.headers.get("x-user")}
    if request.path == "/capitals":
        return {"user": request.headers.get("X-User")}
    return {"user": request.headers.get("x-user")}


def cost(request):
    return float(request.headers.get("x-cost", 1))


def options(client_class):
    return {"key": key, "cost": cost, "client": client_class(timeout=TIMEOUT_S)}
