"""``tidegate doctor`` against applications with `Live` and with the Django app."""

import json

import pytest
import sqlalchemy as sa
from fastapi import Cookie, FastAPI
from fastapi.middleware.cors import CORSMiddleware

from tests.django_live.project import TIMEOUT, Project, find_stream, log_in
from tests.support.servers import serve_app, wait_until
from tidegate import Live
from tidegate.cli.app import run

pytestmark = pytest.mark.slow

LOGIN = "--cookie", "user=ada"
ORIGIN = "https://app.example"


@pytest.fixture
def doctor(capfd):
    def check(url, *options):
        capfd.readouterr()
        status = run(["doctor", url, "--json", "--idle", "0", "--timeout", "30", *options])
        lines = capfd.readouterr().out.splitlines()
        findings = {finding["check"]: finding for finding in map(json.loads, lines)}
        assert status == any(finding["status"] == "fail" for finding in findings.values())
        return findings

    return check


def list_checks(findings, status):
    return [name for name, finding in findings.items() if finding["status"] == status]


def create_app(folder, *, tables=True):
    engine = sa.create_engine(f"sqlite:///{folder}/app.db", poolclass=sa.NullPool)
    app, metadata = FastAPI(), sa.MetaData()
    live = Live(engine, metadata=metadata, heartbeat=0.1)
    if tables:
        metadata.create_all(engine)

    @live.channels(app, "/live")
    def channels(user: str | None = Cookie(None)):
        return [] if user == "guest" else user and [f"user:{user}"]

    return app


def test_a_working_application_passes(doctor, tmp_path):
    app = create_app(tmp_path)
    cors = {"allow_origins": [ORIGIN], "allow_headers": ["*"], "allow_credentials": True}
    app.add_middleware(CORSMiddleware, **cors)
    with serve_app(app) as url:
        findings = doctor(f"{url}/live", *LOGIN, "--origin", ORIGIN, "--idle", "1")
        assert not list_checks(findings, "fail") + list_checks(findings, "skip")
        for path in "", "/live/":
            findings = doctor(f"{url}{path}", "--header", "Cookie: user=ada")
            assert findings["resume"]["status"] == "ok"
        assert "--cookie" in doctor(f"{url}/live")["connection"]["fix"]
        findings = doctor(f"{url}/live", "--cookie", "user=guest")
        assert "has 0 channels" in findings["buffering"]["detail"]


def test_a_lost_cursor_and_cors_without_credentials_fail(doctor, tmp_path):
    app = CORSMiddleware(create_app(tmp_path), allow_origins=["*"], allow_headers=["*"])

    async def drop_cursor(scope, receive, send):
        headers = [header for header in scope.get("headers", ()) if header[0] != b"last-event-id"]
        await app(scope | {"headers": headers}, receive, send)

    with serve_app(drop_cursor) as url:
        findings = doctor(f"{url}/live", *LOGIN, "--origin", ORIGIN)
    assert list_checks(findings, "fail") == ["resume", "cors"]


def test_an_application_without_tables_fails(doctor, tmp_path):
    with serve_app(create_app(tmp_path, tables=False)) as url:
        finding = doctor(f"{url}/live", *LOGIN)["buffering"]
    assert finding["status"] == "fail"
    assert "application's log" in finding["fix"]


def test_a_malformed_header_is_a_usage_error(capfd):
    assert run(["doctor", "http://127.0.0.1:1", "--header", "secret"]) == 2
    assert "NAME: VALUE" in capfd.readouterr().err


@pytest.mark.server
@pytest.mark.timeout(600)
def test_a_django_page_supplies_its_signatures(doctor, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    project = Project(f"sqlite:///{tmp_path}/library.db")
    project.set_up()
    with project.serve("wsgi") as url, log_in(url, "ada") as ada:
        login = "--cookie", f"sessionid={ada.cookies['sessionid']}"
        wait_until(lambda: "stream_open" in ada.get(find_stream(ada)).text, TIMEOUT)
        findings = doctor(str(url), *login)
        assert findings["resume"]["status"] == "ok"
        assert "WSGI" in findings["buffering"]["detail"]
        assert "{% live %}" in doctor(f"{url}/live", *login)["connection"]["fix"]
