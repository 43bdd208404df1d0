"""The options that `Live` passes to its outbox, gateway and runs."""

import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from fastapi.testclient import TestClient

from tests.live.helpers import next_event, on_sqlite, read_stream
from tests.live.routes import ADA, add_stream, publish, serve
from tests.support.servers import wait_until
from tidegate import Live, Namespace
from tidegate.errors import ConfigError


@on_sqlite
@pytest.mark.slow
def test_outbox_settings_apply(engine, models):
    settings = {"completed_ttl": 0, "cleanup_interval": "1s", "max_retries": 20}
    live = Live(engine, broker="memory:", metadata=models.Base.metadata, **settings)
    models.Base.metadata.create_all(engine)
    count = "SELECT (SELECT count(*) FROM tidegate_outbox) + count(*) FROM tidegate_outbox_history"
    with serve(add_stream(live, FastAPI())) as url, read_stream(f"{url}/live", headers=ADA) as got:
        publish(live, engine, "user:1")
        assert next_event(got) == ("user:1", "said", None)
        with engine.connect() as connection:
            wait_until(lambda: connection.scalar(sa.text(count)) == 0, 60)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"complete_ttl": 60}, "'complete_ttl' is unknown. Did you mean completed_ttl?"),
        ({"completed_ttl": "soon"}, "completed_ttl"),
        ({"max_connections": 2}, "at least 3"),
        ({"max_connections": "4"}, "Use an integer"),
        ({"max_retries": 0}, "max_retries"),
        ({"runs": {"retension": 60}}, "retension"),
        ({"runs": {"timeout": -1}}, "timeout must be positive"),
    ],
)
def test_a_wrong_option_is_reported_at_once(options, message):
    with pytest.raises(ConfigError, match=message):
        Live(sa.create_engine("sqlite://"), metadata=sa.MetaData(), **options)


def test_an_unknown_option_is_also_a_type_error():
    with pytest.raises(TypeError, match="colour"):
        Live(sa.create_engine("sqlite://"), metadata=sa.MetaData(), colour="red")


@on_sqlite
def test_namespaces_leave_other_channels_working(engine, models):
    live = Live(engine, metadata=models.Base.metadata, namespaces=[Namespace(name="room")])
    models.Base.metadata.create_all(engine)
    with serve(add_stream(live, FastAPI())) as url, read_stream(f"{url}/live", headers=ADA) as got:
        publish(live, engine, "user:1")
        assert next_event(got) == ("user:1", "said", None)


@on_sqlite
def test_an_idle_stream_needs_no_namespace(engine, models):
    options = {"namespaces": [Namespace(name="room")], "open_to_all": False, "max_age": 0.1}
    live, app = Live(engine, metadata=models.Base.metadata, **options), FastAPI()
    live.channels(app)(lambda: [])  # noqa: PIE807 - FastAPI reads the signature
    models.Base.metadata.create_all(engine)
    with TestClient(app) as client:
        assert "stream_open" in client.get("/live").text


@pytest.mark.parametrize("database_url", ["sqlite", "postgresql"], indirect=True)
def test_missing_tables_are_logged_with_the_applications_advice(engine, caplog):
    with TestClient(add_stream(Live(engine, metadata=sa.MetaData()), FastAPI())):
        assert "tables are missing" in caplog.text
        assert caplog.text.count("Create them with") == caplog.text.count("alembic revision") == 1
