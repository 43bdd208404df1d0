"""Live progress of a Celery task. See docs/guides/other-languages.md.

From this directory, with Redis running for Celery:

    pip install '../..[server,cli,redis]' flask celery
    export PUBLISH_KEY=$(openssl rand -hex 32) CELERY_BROKER_URL=redis://127.0.0.1:6379
    tidegate serve --config tidegate.toml --data history &
    celery -A app.celery worker &
    flask run   # open http://127.0.0.1:5000 (not localhost)
"""

import os
import time
from uuid import UUID, uuid4

from celery import Celery
from flask import Flask, redirect, render_template
from werkzeug import Response

from tidegate.client import SyncPublisher

GATEWAY_URL = os.environ.get("GATEWAY_URL", "http://127.0.0.1:8765")

app = Flask(__name__)
celery = Celery(__name__, broker=os.environ["CELERY_BROKER_URL"])
publisher = SyncPublisher(GATEWAY_URL, token=os.environ["PUBLISH_KEY"])


def report(job: str, step: str) -> None:
    # The key prevents duplicates if Celery runs the task again.
    publisher.publish(f"job:{job}", "message", step, idempotency_key=step)


@celery.task(acks_late=True)
def export(job: str) -> None:
    for step in ("reading", "writing"):
        report(job, step)
        time.sleep(0.5)  # Do the real work here.
    report(job, "done")


@app.post("/jobs")
def start_job() -> Response:
    job = str(uuid4())
    report(job, "queued")
    export.delay(job)
    return redirect(f"/jobs/{job}", 303)


@app.get("/")
@app.get("/jobs/<uuid:job>")
def show_page(job: UUID | None = None) -> str:
    stream = job and f"{GATEWAY_URL}/v1/stream?channel=job:{job}&from=beginning&format=raw"
    return render_template("index.html", stream=stream)
