"""Which requests a Python limit meets, beside an application's sign-in, mounts and handlers."""

import unittest
from typing import Annotated

import flask
import flask.views
import gabion.fastapi
import gabion.flask
from fastapi import Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import PlainTextResponse
from fastapi.staticfiles import StaticFiles
from fastapi.testclient import TestClient
from gabion.testing import fresh_limits
from servers import PATIENCE_S, Site

# No window of this length is likely to end during a test.
TWO = "2/400 days"
LIMITED = [200, 200, 429]


def statuses(client, path="/", count=3, method="get", **headers):
    return [getattr(client, method)(path, headers=headers).status_code for _ in range(count)]


def sign_in(request: Request, user: Annotated[str, Header()], password: Annotated[str, Header()]):
    if password != "right":
        raise HTTPException(401)
    request.state.user = user


class FastApi(unittest.TestCase):
    def setUp(self):
        self.enterContext(fresh_limits())
        self.app = FastAPI()
        self.client = TestClient(self.app)

    def limiter(self, **options):
        return gabion.fastapi.Limiter("shop", self.app, timeout=PATIENCE_S, **options)

    def test_a_password_that_a_dependency_refuses_counts(self):
        limiter = self.limiter()
        keys = {"address": None, "account": lambda request: request.headers["user"]}
        for name, key in keys.items():
            limit = limiter.limit(TWO, name=name, statuses=[401], key=key)
            self.app.get(f"/{name}", dependencies=[Depends(sign_in)])(limit(lambda: ""))
        for name in keys:
            got = [
                statuses(self.client, f"/{name}", user="ann", password=password)
                for password in ("right", "wrong", "right")
            ]
            self.assertEqual(got, [[200] * 3, [401, 401, 429], [429] * 3], name)

    def test_the_default_counts_by_the_user_of_a_dependency_and_else_by_address(self):
        self.app.get("/", dependencies=[Depends(sign_in)])(lambda: "")
        self.limiter(default=TWO, key=lambda request: request.state.user)
        self.assertEqual(statuses(self.client, count=1, user="ann"), [422])
        self.assertEqual(statuses(self.client, user="ann", password="wrong"), [401, 429, 429])
        for user in ("ann", "bob"):
            self.assertEqual(statuses(self.client, user=user, password="right"), LIMITED)

    def test_the_default_meets_every_kind_of_route_except_static_files(self):
        site = self.enterContext(Site())
        (site.folder / "file").touch()
        limiter = self.limiter(default=TWO, key=lambda request: request.url.path)

        async def plain(request):
            return PlainTextResponse("")

        mounted = FastAPI()
        mounted.get("/")(lambda: "")
        mounted.get("/health")(limiter.exempt(lambda: ""))
        self.app.mount("/fastapi", mounted)
        self.app.mount("/asgi", PlainTextResponse(""))
        self.app.mount("/static", StaticFiles(directory=site.folder))
        self.app.add_route("/plain", plain)
        self.app.add_route("/own", limiter.limit("1/400 days")(lambda _: PlainTextResponse("")))
        expected = {
            "/fastapi/": LIMITED,
            "/fastapi/health": [200] * 3,
            "/fastapi/none": [404, 404, 429],
            "/asgi/": LIMITED,
            "/static/file": [200] * 3,
            "/plain": LIMITED,
            "/own": [200, 429, 429],
            "/none": [404, 404, 429],
        }
        self.assertEqual({path: statuses(self.client, path) for path in expected}, expected)

    def test_a_decorated_dependency_is_refused(self):
        dependency = self.limiter().limit(TWO)(lambda: "")
        self.app.get("/", dependencies=[Depends(dependency)])(lambda: "")
        with self.assertRaisesRegex(RuntimeError, "use limiter.dependency"):
            self.client.get("/")


class Flask(unittest.TestCase):
    def setUp(self):
        self.enterContext(fresh_limits())
        self.app = flask.Flask(__name__)
        self.client = self.app.test_client()

    def limiter(self, **options):
        return gabion.flask.Limiter("shop", self.app, timeout=PATIENCE_S, **options)

    def test_the_default_counts_by_the_user_of_a_later_hook_and_else_by_address(self):
        self.limiter(default=TWO, key=lambda _: flask.g.user)
        self.app.get("/")(lambda: "")

        @self.app.before_request
        def sign_in():
            if flask.request.headers["password"] == "raises":
                flask.abort(401)
            if flask.request.headers["password"] == "returns":
                return "", 401
            flask.g.user = flask.request.headers["user"]

        got = [statuses(self.client, count=1, password=one)[0] for one in ("raises", "returns") * 2]
        self.assertEqual(got, [401, 401, 429, 429])
        for user in ("ann", "bob"):
            self.assertEqual(statuses(self.client, user=user, password="right"), LIMITED)

    def test_a_handler_of_all_exceptions_does_not_make_a_crash_of_a_denial(self):
        self.limiter(default=TWO)
        self.app.get("/")(lambda: "")
        self.app.errorhandler(Exception)(lambda _: ("crash", 500))
        self.assertEqual(statuses(self.client), LIMITED)

    def test_views_with_equal_names_count_apart(self):
        limiter = self.limiter()

        class First(flask.views.MethodView):
            decorators = (limiter.limit(TWO),)

            def get(self):
                return ""

        class Second(First):
            pass

        self.app.add_url_rule("/a", view_func=First.as_view("a"))
        self.app.add_url_rule("/b", view_func=Second.as_view("b"))
        self.app.add_url_rule("/c", "c", limiter.limit(TWO)(lambda: ""))
        self.app.add_url_rule("/d", "d", limiter.limit(TWO)(lambda: ""))
        self.assertEqual([statuses(self.client, f"/{name}") for name in "abcd"], [LIMITED] * 4)

    def test_a_blueprint_can_be_limited_or_exempt(self):
        limiter = self.limiter(default="3/400 days")
        for name, mark in [("limited", limiter.limit(TWO)), ("exempt", limiter.exempt)]:
            blueprint = mark(flask.Blueprint(name, __name__))
            blueprint.get("/", endpoint="index")(lambda: "")
            self.app.register_blueprint(blueprint, url_prefix=f"/{name}")
        self.assertEqual(statuses(self.client, "/exempt/", 4), [200] * 4)
        self.assertEqual(statuses(self.client, "/limited/"), LIMITED)

    def test_a_preflight_that_flask_answers_uses_up_no_limit_with_a_key(self):
        self.limiter(default=TWO, key=lambda request: request.headers["user"])
        self.app.get("/")(lambda: "")
        got = statuses(self.client, method="options", access_control_request_method="GET")
        self.assertEqual(got, [200] * 3)

    def test_a_preflight_counts_by_address_under_a_limit_with_a_key(self):
        limit = self.limiter().limit(TWO, key=lambda request: request.headers["user"])
        self.app.route("/", methods=["GET", "OPTIONS"])(limit(lambda: ""))
        preflight = {"user": "ann", "access_control_request_method": "GET"}
        self.assertEqual(statuses(self.client, method="options", **preflight), LIMITED)
        self.assertEqual(statuses(self.client, user="ann"), LIMITED)
