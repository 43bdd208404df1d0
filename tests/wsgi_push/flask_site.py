"""A Flask site with ``wsgi_push``. Run it as a module to create its tables."""

import sqlalchemy as sa
from flask import Flask, jsonify, request
from flask_sqlalchemy import SQLAlchemy

from tests.wsgi_push import site_common as common
from tidegate import Live, bind

app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite:///" + common.SETUP["database"]
# A live query then needs the connection that the stream's login has used.
app.config["SQLALCHEMY_ENGINE_OPTIONS"] = {"pool_size": 1, "max_overflow": 0}
app.wsgi_app = common.add_middleware(app.wsgi_app)
db = SQLAlchemy(app)
live = Live(db, wsgi_push=common.SETUP["push"], **common.OPTIONS)


@live.query("room:1")
def count_events():
    return {"events": db.session.scalar(sa.text("SELECT count(*) FROM published"))}


@live.channels(app, "/live")
def channels():
    if "query" not in request.args:
        return common.log_in(request.args)
    db.session.execute(sa.text("SELECT 1"))
    return common.log_in(request.args, bind(count_events))


@app.after_request
def read_content(response):
    response.set_cookie("seen", "yes")
    if "content" in request.args:
        response.set_data(response.get_data() + b": appended\n\n")
    return response


@app.route("/do/<action>", methods=["GET", "POST"])
def control(action):
    arguments = request.get_json(silent=True) or {}
    if action != "commit":
        return jsonify(common.control(live.gateway, action, arguments))
    db.session.execute(sa.text("INSERT INTO published VALUES (1)"))
    live.publish(db.session, type="note", **arguments)
    db.session.commit()
    return jsonify(None)


if __name__ == "__main__":
    with app.app_context():
        db.create_all()
        db.session.execute(sa.text("CREATE TABLE published (n INTEGER)"))
        db.session.commit()
