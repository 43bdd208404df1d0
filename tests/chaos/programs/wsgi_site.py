"""A Flask application with `Live`, whose clients poll. It has the routes that the checker uses."""

import logging
import os
import signal
import sys

from flask import Flask, jsonify, request
from werkzeug.serving import WSGIRequestHandler, make_server

from tests.chaos.programs.application import MAX_EVENT_BYTES, sleep_early
from tests.chaos.programs.control import confirm
from tests.chaos.programs.defects import apply_defect
from tests.chaos.programs.memberships import log_in
from tests.chaos.programs.writer import Writer
from tidegate.errors import TidegateError


class RequestHandler(WSGIRequestHandler):
    # httpx can leave a connection open and silent if it is cancelled while it connects. This
    # server has one thread, which would wait for that request until the clients exit.
    timeout = 2


def create_app(url, **options):
    app = Flask(__name__)
    writer = Writer(url, os.environ["CHAOS_CONFIG"], max_event_bytes=MAX_EVENT_BYTES, **options)
    live = writer.live

    @live.channels(app, "/v1/stream")
    def channels():
        if member := request.args.get("member"):
            return log_in(writer.engine, int(member))
        return request.args.getlist("channel")

    @app.post("/v1/publish")
    def publish():
        event = request.json
        try:
            live.gateway.sync.publish(event["channel"], event["type"], event["data"])
        except TidegateError:
            return "", 503
        return ""

    @app.post("/commit")
    def commit():
        channel, api, event_id = (request.args[key] for key in ("channel", "api", "event_id"))
        return jsonify(writer.commit([channel], api=api, shape="single", event_id=event_id))

    @app.post("/download")
    def download():
        writer.download_database()
        return ""

    return app


if __name__ == "__main__":
    sleep_early()
    logging.getLogger("werkzeug").setLevel(logging.WARNING)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with apply_defect():
        app = create_app(sys.argv[1])
        server = make_server("127.0.0.1", int(sys.argv[2]), app, request_handler=RequestHandler)
        confirm()
        server.serve_forever()
