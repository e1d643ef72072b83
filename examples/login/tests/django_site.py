"""Serves Django's own login pages on loopback: django_site.py DATABASE.

The password of the users `ann`, `bob` and `cat` is `secret`.
"""

import secrets
import sys

import django
from django.conf import settings
from django.contrib import admin
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.core.servers.basehttp import run
from django.core.wsgi import get_wsgi_application
from django.urls import include, path

APPS = ["admin", "auth", "contenttypes", "messages", "sessions"]
LOADERS = [
    ("django.template.loaders.locmem.Loader", {"registration/login.html": "{{ form }}"}),
    "django.template.loaders.app_directories.Loader",
]

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1],
                           "OPTIONS": {"timeout": 60}}},
    INSTALLED_APPS=[f"django.contrib.{app}" for app in APPS],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.common.CommonMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
    ROOT_URLCONF=__name__,
    SECRET_KEY=secrets.token_hex(),
    STATIC_URL="/static/",
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates",
                "OPTIONS": {"loaders": LOADERS}}],
)
django.setup()
urlpatterns = [
    path("accounts/", include("django.contrib.auth.urls")),
    path("admin/", admin.site.urls),
]

call_command("migrate", verbosity=0)
for name in ("ann", "bob", "cat"):
    get_user_model().objects.create_superuser(name, password="secret")
run("127.0.0.1", 0, get_wsgi_application(), threading=True,
    on_bind=lambda port: print(f"listening on port {port}", flush=True))
