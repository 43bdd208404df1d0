"""A Flask application whose workers cannot find each other's runs."""

from flask import Flask, request

from tidegate import StandaloneRuns

app = Flask(__name__)
runs = StandaloneRuns("memory:", framework="flask")


@app.get("/healthz")
def report_health():
    return ""


@app.get("/answer")
def answer():
    def generate():
        yield "hello"

    return runs.sync.start("chat", generate(), user=1).sync.stream(request)
