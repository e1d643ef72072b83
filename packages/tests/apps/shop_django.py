"""The shop in Django: its settings, its views, and its entry points `wsgi` and `asgi`.

With $SHOP_VIEWS set to `rest`, the limited views are those of the REST framework.
"""

import os
from types import SimpleNamespace

import shop
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse, JsonResponse
from django.urls import path
from gabion.django import Limiter

IS_REST = os.environ.get("SHOP_VIEWS") == "rest"
settings.configure(
    SECRET_KEY="for tests",
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    MIDDLEWARE=[
        "corsheaders.middleware.CorsMiddleware",
        f"{__name__}.sign_in",
        f"{__name__}.limiter",
    ],
    CORS_ALLOWED_ORIGINS=[shop.ORIGIN],
    REST_FRAMEWORK={
        "DEFAULT_AUTHENTICATION_CLASSES": [],
        "UNAUTHENTICATED_USER": None,
        "EXCEPTION_HANDLER": f"{__name__}.handle_error",
    },
)


def sign_in(get_response):
    def middleware(request):
        request.user = SimpleNamespace(pk=request.headers.get("x-user"))
        return get_response(request)

    return middleware


def on_denied(request, decision):
    if request.headers.get("x-hook"):
        return HttpResponse(decision.rule, status=402)
    # Django itself has no handler for this status.
    is_handled = decision.status == 429 and not IS_REST and not decision.body
    return JsonResponse({"handled": True}, status=429) if is_handled else None


def handle_error(error, context):
    return JsonResponse({"handled": True}, status=429) if hasattr(error, "wait") else None


limiter = Limiter(shop.NAME, on_denied=on_denied, **shop.OPTIONS)


def limit(rate=None, **options):
    if not IS_REST:
        return limiter.limit(rate, **options)
    from rest_framework.decorators import api_view, throttle_classes

    throttle = limiter.throttle(rate, **options)
    return lambda view: api_view()(throttle_classes([throttle])(view))


@limiter.exempt
def pid(request):
    return HttpResponse(str(os.getpid()))


def limited(request):
    return HttpResponse(str(os.getpid()))


async def limited_async(request):
    return limited(request)


def login(request):
    return HttpResponse(status=shop.login_status(limiter, request))


def job(request):
    shop.work(request.headers.get("x-gate"))
    if "fail" in request.GET:
        raise RuntimeError("the handler fails")
    return HttpResponse("done")


wsgi = get_wsgi_application()
asgi = get_asgi_application()

limit_calls = limit("3/year", burst=3, name="limited", key=shop.by_header_later)
limit_logins = limit("1/day", burst=2, name="login", key=shop.by_header, statuses=[401])
urlpatterns = [
    path("pid", pid),
    path("limited", limit_calls(limited if IS_REST else limited_async)),
    path("login", limit_logins(login)),
    path("job", limit(concurrency=1, name="job", key=shop.by_header)(job)),
    path("export", limit(rules=["quota"], cost=2)(lambda request: HttpResponse("exported"))),
    path("items/<int:number>", lambda request, number: HttpResponse("item")),
]
