"""The module ``shop`` of the guide's Flask example. Run it to create its tables."""

import time
from types import SimpleNamespace

from flask import Flask, Response, jsonify, request, stream_with_context
from flask_login import LoginManager, current_user
from flask_sqlalchemy import SQLAlchemy

from tests.sync_runs import common
from tests.sync_runs.common import SETUP, ask_model
from tests.wsgi_push.site_common import add_middleware
from tidegate import Live
from tidegate.integrations import ai_sdk

__all__ = ["app", "ask_model", "live", "save_message"]

app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = SETUP["database"]
app.wsgi_app = add_middleware(app.wsgi_app)
db = SQLAlchemy(app)
live = Live(db, broker=SETUP["broker"], runs=SETUP["runs"])


class Message(db.Model):
    user = db.Column(db.Integer, primary_key=True)
    key = db.Column(db.Text, primary_key=True)
    chat = db.Column(db.Text)
    position = db.Column(db.Integer)
    data = db.Column(db.JSON)


live.watch(Message, "user:{user}")


@LoginManager(app).request_loader
def log_in(request):
    return SimpleNamespace(id=int(request.cookies.get("user", 7)), is_authenticated=True)


def save_message(user, chat, message):
    position = Message.query.filter_by(user=user, chat=chat).count()
    db.session.merge(
        Message(user=user, key=message["id"], chat=chat, position=position, data=message)
    )
    db.session.commit()


@app.get("/api/chat/<chat>")
def load(chat):
    rows = Message.query.filter_by(user=current_user.id, chat=chat).order_by("position")
    return [row.data for row in rows]


@app.route("/do/<action>/<key>", methods=["GET", "POST"])
def do(action, key):
    result = common.serve_other_api(live.runs, request, action, key, save_message)
    return result if isinstance(result, Response) else jsonify(result)


@app.post("/contextual/<action>")
def answer_with_context(action):
    """Hold the write lock, and remain in the view while the generator could start."""

    def generate():
        yield request.path
        time.sleep(0.6)

    db.session.add(Message(user=0, key=action))
    db.session.flush()
    answer = stream_with_context(generate())
    if action == "start":
        response = ai_sdk.sync.start(live.runs, action, answer, user=7).id
    else:
        response = ai_sdk.sync.stream(live.runs, request, action, answer, user=7)
    time.sleep(0.3)
    return response


@app.get("/await")
async def await_run():
    return jsonify(await common.await_run(live.runs, request))


def create_tables():
    with app.app_context():
        db.create_all()


if __name__ == "__main__":
    create_tables()
