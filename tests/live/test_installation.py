"""`Live` needs only the packages of its extras, and streams behind Starlette's gzip middleware."""

import subprocess
import sys

import pytest
from fastapi import FastAPI
from fastapi.middleware.gzip import GZipMiddleware
from sqlalchemy.orm import Session

from tests.live.helpers import next_event, on_sqlite, read_stream
from tests.live.minimal_apps import FASTAPI, FLASK, UNNEEDED
from tests.support.servers import serve_app

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("program", [FASTAPI, FLASK], ids=["fastapi", "flask"])
def test_live_needs_no_server_packages(tmp_path, program):
    hide = f"import sys; sys.modules.update(dict.fromkeys({UNNEEDED.split()}))"
    command = [sys.executable, "-c", hide + program, f"sqlite:///{tmp_path}/app.db"]
    subprocess.run(command, check=True, timeout=100)


@on_sqlite
@pytest.mark.parametrize("detached", [False, True])
def test_events_pass_gzip_middleware(live, engine, detached):
    app = FastAPI()
    app.add_middleware(GZipMiddleware, minimum_size=1)
    live.channels(app, "/live")(lambda: ["news"])
    with (
        serve_app(app, **{} if detached else {"http": "h11"}) as url,
        read_stream(f"{url}/live", headers={"Accept-Encoding": "gzip"}) as frames,
    ):
        with Session(engine) as session, session.begin():
            live.publish(session, "news", "headline", 1)
        assert next_event(frames) == ("news", "headline", 1)
