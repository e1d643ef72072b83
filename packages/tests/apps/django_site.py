"""The settings and the views of a Django site."""

from django.http import HttpResponse
from django.urls import path, re_path

SECRET_KEY = "for tests"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = __name__


def fail(request):
    raise RuntimeError("the handler fails")


def remaining(request):
    context = getattr(request, "scope", request.META)
    return HttpResponse(str(context["gabion"].remaining))


urlpatterns = [
    path("job/fail", fail),
    path("remaining", remaining),
    re_path("", lambda request: HttpResponse("hello")),
]
