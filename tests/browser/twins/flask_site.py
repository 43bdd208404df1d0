"""The Flask site. Running this module creates its tables."""

import os

import flask
import jinja2
from flask import redirect, render_template, request, session
from flask_sqlalchemy import SQLAlchemy

from tests.browser.twins import common, inventory, models

app = flask.Flask(__name__)
app.config.update(
    SECRET_KEY=common.SECRET,
    SQLALCHEMY_DATABASE_URI=models.URL,
    PERMANENT_SESSION_LIFETIME=common.SESSION_SECONDS,
    SESSION_REFRESH_EACH_REQUEST=common.SETUP["sliding"],
)
app.jinja_loader = jinja2.DictLoader(
    common.build_templates('live url="/live/notes"', 'live url="/live/hits"')
)
db = SQLAlchemy(app, model_class=models.Base)

if common.IS_LIVE:
    from tidegate import Live

    live = Live(db, wsgi_push=common.SETUP["push"])
    models.watch_models(live)
    live.add_templates(app.jinja_env)

    @live.channels(app, "/live/<name>")
    def choose_channels(name):
        return [name] if "user" in session else None


@app.after_request
def delay_refresh(response):
    if common.is_refresh(request.headers):
        common.wait_if_held("refresh")
    return response


@app.get("/pid")
def get_pid():
    return str(os.getpid())


@app.post("/login")
def log_in():
    session.permanent = True
    session["user"] = request.form["user"]
    return redirect("/")


@app.post("/logout")
def log_out():
    session.clear()
    return redirect("/")


@app.get("/")
def show_notes():
    if "user" not in session:
        return "Log in first.", 403
    models.record_render(db.session, request.headers)
    messages = app.jinja_env.globals["get_flashed_messages"]()  # as a template calls it
    return render_template("notes.html", notes=models.list_notes(db.session), messages=messages)


@app.get("/popular")
def show_hits():
    return render_template("popular.html", hits=models.record_hit(db.session))


@app.post("/notes")
def add_note():
    models.add_note(db.session, request.form["text"])
    flask.flash("Saved.")
    return redirect("/")


@app.get("/export")
def export_notes():
    notes = models.list_notes(db.session)
    common.wait_if_held(request.args["name"])
    return notes


@app.post("/unwatched")
def list_unwatched_statements():
    return models.list_unwatched_statements()


@app.get("/inventory")
def describe_process():
    config = {key: value for key, value in app.config.items() if "DATABASE_URI" not in key}
    hooks = [app.before_request_funcs, app.after_request_funcs, app.teardown_request_funcs]
    return (
        inventory.describe_process()
        | inventory.describe_sqlalchemy()
        | inventory.describe_signals(flask.signals)
        | inventory.describe_jinja(app.jinja_env)
        | inventory.describe_settings(config)
        | {"app.extensions": repr(sorted(app.extensions)), "hooks": inventory.describe(hooks)}
        | {"session_interface": inventory.describe(app.session_interface)}
    )


if __name__ == "__main__":
    with app.app_context():
        db.create_all()
else:
    common.add_signal_handler()
