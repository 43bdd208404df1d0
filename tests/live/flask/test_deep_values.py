"""The nesting limit of request bodies does not apply to the application's own writes."""

import json

import flask
import pytest
import sqlalchemy as sa
from flask_sqlalchemy import SQLAlchemy

from tests.live.flask_polls import poll
from tests.support.nesting import nest
from tests.support.servers import wait_until
from tidegate import Live


@pytest.mark.slow
def test_a_deeply_nested_field_is_written_and_delivered(tmp_path):
    app, db = flask.Flask(__name__), SQLAlchemy()
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{tmp_path}/app.db"

    class Document(db.Model):
        id = db.Column(db.Integer, primary_key=True)
        tree = db.Column(sa.JSON)

    db.init_app(app)
    live = Live(db)
    live.watch(Document, channel="documents", fields=["tree"])
    live.channels(app, "/live")(lambda: ["documents"])
    client, deep = app.test_client(), nest(600)
    with app.app_context():
        try:
            db.create_all()
            cursor = {"Last-Event-ID": poll(client, "/live").headers["Last-Event-ID"]}
            db.session.add(Document(tree=json.loads(deep)))
            db.session.commit()
            wait_until(lambda: deep in poll(client, "/live", **cursor).data)
        finally:
            live.close()
            db.session.close()
            db.engine.dispose()
