"""One auction site in FastAPI, Flask and Django: a query, and channels that follow membership.

``python -m tests.live.auction_site FRAMEWORK ACTION ARGUMENT...`` writes as a script would.
"""

import os
import subprocess
import sys
from contextlib import contextmanager
from types import SimpleNamespace

import sqlalchemy as sa

from tests.live.helpers import sync_url
from tests.support.ports import free_port
from tests.support.servers import serve_command
from tidegate.gateway import Grant

MODULE = "tests.live.auction_site"
PAGE = """<!doctype html><ul id="lots"></ul><script type="module">
import { follow } from "/live/client.js";
import { patch } from "/live/patch.js";
const render = ({ id, price }) => `<li id="lot-${id}">${price}</li>`;
follow("/lots/0", { onData: (rows) => patch(lots, rows.map(render).join("")) });
</script>"""
urlpatterns = []


@contextmanager
def serve_auctions(framework, database_url, *, max_age=300):
    """Run two gunicorn workers. ``django-wsgi`` and ``flask`` poll."""
    env, port = {"DATABASE_URL": database_url, "MAX_AGE": str(max_age)}, free_port()

    def run(*arguments):
        command = [sys.executable, "-m", MODULE, framework, *map(str, arguments)]
        subprocess.run(command, env=os.environ | env, check=True, timeout=120)

    run("create")
    worker = "uvicorn_worker.UvicornWorker" if framework in ("fastapi", "django") else "sync"
    options = f"--bind=127.0.0.1:{port}", "--workers=2", f"--worker-class={worker}", "--preload"
    command = sys.executable, "-m", "gunicorn", *options, f"{MODULE}:create_app({framework!r})"
    with serve_command(*command, port=port, alive="/do/pid/0", env=env) as url:
        yield SimpleNamespace(url=url, run=run)


def create_app(framework):
    return build(framework)[0]


def build(framework):
    builder = build_django if framework.startswith("django") else build_sqlalchemy
    return builder(framework, sync_url(os.environ["DATABASE_URL"]), float(os.environ["MAX_AGE"]))


def list_operations(gateway):
    return {
        "pid": lambda _: os.getpid(),
        "revoke": lambda user: gateway.sync.revoke(user=user),
        "say": lambda team: gateway.sync.publish(f"team:{team}", "said").id,
        "metrics": lambda _: gateway.metrics().text()[0].decode(),
    }


def grant_teams(user, teams):
    return Grant(user=user, subscribe=[f"user:{user}", *(f"team:{team}" for team in teams)])


def build_sqlalchemy(framework, url, max_age):
    from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

    from tidegate import Live, bind

    class Base(DeclarativeBase):
        id: Mapped[int] = mapped_column(primary_key=True)

    class Lot(Base):
        __tablename__ = "lots"
        auction: Mapped[int]
        price: Mapped[int]

    class Member(Base):
        __tablename__ = "members"
        user: Mapped[int]
        team: Mapped[int]

    engine = sa.create_engine(url)
    live = Live(engine, max_age=max_age)
    live.watch(Lot, "auction:{auction}")
    live.watch(Member, "user:{user}", reauthorize=True)

    def execute(statement):
        with engine.begin() as connection:
            result = connection.execute(statement)
            return result.mappings().all() if statement.is_select else None

    def create():
        Base.metadata.create_all(engine)
        execute(sa.insert(Lot).values([{"id": n, "auction": n % 2, "price": 0} for n in range(60)]))

    @live.query("auction:{auction}")
    def list_lots(auction):
        return execute(sa.select(Lot.id, Lot.price).filter_by(auction=auction).order_by(Lot.id))

    def lots(number: int):
        return [bind(list_lots, number)]

    def teams(number: int):
        rows = execute(sa.select(Member.team).filter_by(user=number))
        return grant_teams(number, [row["team"] for row in rows])

    actions = list_operations(live.gateway) | {
        "create": create,
        "bid": lambda lot: execute(sa.update(Lot).filter_by(id=lot).values(price=Lot.price + 1)),
        "join": lambda user: execute(sa.insert(Member).values(user=user, team=1)),
        "leave": lambda user: execute(sa.delete(Member).filter_by(user=user)),
    }

    def act(action: str, number: int):
        return {"result": actions[action](number)}

    if framework == "flask":
        from flask import Flask

        app, action, number = Flask(__name__), "<action>", "<int:number>"
    else:
        from fastapi import FastAPI, responses

        app, action, number = FastAPI(), "{action}", "{number}"
        app.get("/")(lambda: responses.HTMLResponse(PAGE))
    app.get(f"/do/{action}/{number}")(act)
    live.channels(app, f"/lots/{number}")(lots)
    live.channels(app, f"/teams/{number}")(teams)
    live.channels(app)(lambda: ["news"])
    return app, actions


def build_django(framework, url, max_age):
    import django
    from django.conf import settings
    from django.core.management import call_command
    from django.core.wsgi import get_wsgi_application
    from django.db import connection, models
    from django.http import JsonResponse
    from django.urls import path

    database = {"NAME": url.database, "USER": url.username, "HOST": url.host, "PORT": url.port}
    apps = "django.contrib.auth", "django.contrib.contenttypes", "rest_framework.authtoken"
    settings.configure(
        SECRET_KEY="only for tests",
        ALLOWED_HOSTS=["127.0.0.1"],
        ROOT_URLCONF=__name__,
        INSTALLED_APPS=[*apps, "tidegate.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}},
        TIDEGATE={"MAX_AGE": max_age},
    )
    django.setup()
    from django.contrib.auth.models import User
    from rest_framework.authtoken.models import Token

    from tidegate.django import bind, broadcasts, get_gateway, query, stream
    from tidegate.django.asgi import get_asgi_application

    @broadcasts("auction:{auction}")
    class Lot(models.Model):
        auction, price = models.IntegerField(), models.IntegerField()

        class Meta:
            app_label, db_table = "tidegate", "lots"

    @broadcasts("user:{user}", reauthorize=True)
    class Member(models.Model):
        user, team = models.IntegerField(), models.IntegerField()

        class Meta:
            app_label, db_table = "tidegate", "members"

    def create():
        call_command("migrate", verbosity=0)
        with connection.schema_editor() as editor:
            editor.create_model(Lot)
            editor.create_model(Member)
        Lot.objects.bulk_create(Lot(id=n, auction=n % 2, price=0) for n in range(60))
        Token.objects.create(user=User.objects.create(id=7), key="secret")

    @query("auction:{auction}")
    def list_lots(auction):
        return Lot.objects.filter(auction=auction).order_by("id").values("id", "price")

    @query("auction:{auction}")
    async def list_lots_async(auction):
        return list_lots(auction)

    async def lots(request, number):
        return stream(request, [bind(list_lots_async if number else list_lots, number)])

    def teams(request, number):
        own = Member.objects.filter(user=number).values_list("team", flat=True)
        return stream(request, grant_teams(number, own))

    actions = list_operations(get_gateway()) | {
        "create": create,
        "bid": lambda lot: Lot.objects.filter(id=lot).update(price=models.F("price") + 1),
        "join": lambda user: Member.objects.create(user=user, team=1).pk,
        "leave": lambda user: Member.objects.filter(user=user).delete(),
    }

    def act(request, action, number):
        return JsonResponse({"result": actions[action](number)})

    views = {"lots": lots, "teams": teams, "do/<action>": act}
    urlpatterns.extend(path(f"{name}/<int:number>", view) for name, view in views.items())
    urlpatterns.extend(path(name, view) for name, view in build_api_views().items())
    return get_asgi_application() if framework == "django" else get_wsgi_application(), actions


def build_api_views():
    from django.db import transaction
    from ninja import NinjaAPI
    from ninja.security import APIKeyHeader
    from rest_framework.authentication import TokenAuthentication
    from rest_framework.permissions import IsAuthenticated
    from rest_framework.views import APIView

    from tidegate.django import EventStreamRenderer, stream

    class Events(APIView):
        authentication_classes = (TokenAuthentication,)
        permission_classes = (IsAuthenticated,)

        def get(self, request):
            return stream(request, ["team:1"])

    class Key(APIKeyHeader):
        param_name = "Authorization"

        def authenticate(self, request, key):
            return 7 if key == "Token secret" else None

    api = NinjaAPI(auth=Key())

    @api.get("/events")
    def events(request):
        return stream(request, Grant(user=request.auth, subscribe=["team:1"]))

    negotiating = Events.as_view(renderer_classes=[EventStreamRenderer])
    return {
        "rest": negotiating,
        "rest-atomic": transaction.atomic(negotiating),
        "rest-default": Events.as_view(),
        "ninja/": api.urls,
    }


if __name__ == "__main__":
    build(sys.argv[1])[1][sys.argv[2]](*map(int, sys.argv[3:]))
