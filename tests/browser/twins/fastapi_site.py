"""The FastAPI site. Running this module creates its tables."""

import asyncio
import os
from contextlib import asynccontextmanager
from typing import Annotated

import jinja2
import sqlalchemy as sa
from fastapi import Depends, FastAPI, Form, Request
from fastapi.responses import PlainTextResponse, RedirectResponse
from fastapi.templating import Jinja2Templates
from sqlalchemy.orm import Session
from starlette.middleware.sessions import SessionMiddleware

from tests.browser.twins import common, inventory, models


@asynccontextmanager
async def lifespan(_):
    common.add_signal_handler()
    yield
    common.log.warning("the lifespan has ended")


def renew_session(request: Request):
    if common.SETUP["sliding"] and "user" in request.session:
        request.session["user"] = request.session["user"]


def open_database():
    with Session(engine) as session:
        yield session


Database = Annotated[Session, Depends(open_database)]
engine = sa.create_engine(models.URL)
app = FastAPI(lifespan=lifespan, dependencies=[Depends(renew_session)])
app.add_middleware(SessionMiddleware, secret_key=common.SECRET, max_age=common.SESSION_SECONDS)
pages = common.build_templates('live url="/live/notes"', 'live url="/live/hits"')
templates = Jinja2Templates(
    env=jinja2.Environment(loader=jinja2.DictLoader(pages), autoescape=True)
)

if common.IS_LIVE:
    from tidegate import Live

    live = Live(engine)
    models.watch_models(live)
    live.add_templates(templates.env)

    @live.channels(app, "/live/{name}")
    def choose_channels(request: Request, name: str):
        return [name] if "user" in request.session else None


@app.get("/pid")
def get_pid():
    return os.getpid()


@app.post("/login")
def log_in(request: Request, user: Annotated[str, Form()]):
    request.session["user"] = user
    return RedirectResponse("/", 302)


@app.post("/logout")
def log_out(request: Request):
    request.session.clear()
    return RedirectResponse("/", 302)


@app.get("/")
def show_notes(request: Request, database: Database):
    if "user" not in request.session:
        return PlainTextResponse("Log in first.", 403)
    models.record_render(database, request.headers)
    context = {"notes": models.list_notes(database)}
    if common.is_refresh(request.headers):
        common.wait_if_held("refresh")
    else:  # Starlette has no messages that Tidegate could know of
        context["messages"] = request.session.pop("messages", [])
    return templates.TemplateResponse(request, "notes.html", context)


@app.get("/popular")
def show_hits(request: Request, database: Database):
    context = {"hits": models.record_hit(database)}
    return templates.TemplateResponse(request, "popular.html", context)


@app.post("/notes")
def add_note(request: Request, database: Database, text: Annotated[str, Form()]):
    models.add_note(database, text)
    request.session["messages"] = ["Saved."]
    return RedirectResponse("/", 302)


@app.get("/export")
def export_notes(database: Database, name: str):
    notes = models.list_notes(database)
    common.wait_if_held(name)
    return notes


@app.post("/unwatched")
def list_unwatched_statements():
    return models.list_unwatched_statements()


@app.get("/inventory")
async def describe_process():
    loop = asyncio.get_running_loop()
    return (
        inventory.describe_process()
        | inventory.describe_sqlalchemy()
        | inventory.describe_jinja(templates.env)
        | {
            "middleware_stack": type(app.middleware_stack).__name__,
            "user_middleware": inventory.describe(app.user_middleware),
            "exception_handlers": inventory.describe(app.exception_handlers),
            "openapi": repr(app.openapi()),
            "loop": inventory.describe([loop.get_exception_handler(), loop.get_task_factory()]),
            "connections taken from the pool": str(engine.pool.checkedout()),
        }
    )


if __name__ == "__main__":
    models.Base.metadata.create_all(engine)
