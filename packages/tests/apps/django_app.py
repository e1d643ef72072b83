"""The Django site with each middleware, behind a proxy on loopback."""

import os

import gabion.asgi
import gabion.wsgi
import limits
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from werkzeug.middleware.proxy_fix import ProxyFix

os.environ["DJANGO_SETTINGS_MODULE"] = "django_site"

asgi = gabion.asgi.RateLimitMiddleware(get_asgi_application(), **limits.options(gabion.AsyncClient))
limited = gabion.wsgi.RateLimitMiddleware(get_wsgi_application(), **limits.options(gabion.Client))
wsgi = ProxyFix(limited)
