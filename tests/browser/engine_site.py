"""The site of test_engines.py: a page for each main path of the client, on a restartable server."""

import asyncio
import socket
from contextlib import ExitStack, asynccontextmanager

import jinja2
import sqlalchemy as sa
from fastapi import FastAPI, Request
from fastapi.responses import HTMLResponse
from fastapi.staticfiles import StaticFiles
from fastapi.templating import Jinja2Templates

from tests.support.manual import ROOT
from tests.support.servers import serve_app
from tidegate import Gateway, Live, bind
from tidegate.runs import Runs
from tidegate.web import build_client_routes

# A page that is not restored from the back/forward cache continues from its sessionStorage.
SCRIPT = """<!doctype html><body><script type="module">
import { connect, follow } from "/v1/client.js";
import { connectShared } from "/v1/client-shared.js";
const query = new URLSearchParams(location.search);
const onError = (error) => (sessionStorage.errors = `${sessionStorage.errors ?? ""}${error.code};`);
const onData = (rows) => (window.seen = rows);
window.seen = [];
addEventListener("pageshow", (event) => (window.isRestored = event.persisted));
window.stream = %s;
</script>"""
CLIENTS = {
    "connect": """connect("/live", {
        lastEventId: sessionStorage.cursor,
        onError,
        async onEvent({ data, cursor }) {
          await window.busy;
          Object.assign(sessionStorage, { cursor, seen: JSON.stringify([...seen, data]) });
          seen.push(data);
        },
      });
      seen = JSON.parse(sessionStorage.seen ?? "[]")""",
    "follow": """follow("/live", {
        load: async () => (await fetch("/rows", { cache: "no-store" })).json(),
        minInterval: 0,
        onData,
        onError,
      })""",
    "query": 'follow("/query", { onData, onError })',
    "shared": """connectShared("/live", {
        name: query.get("name") ?? "user",
        channels: ["rows", ...query.getAll("channel")],
        onEvent: ({ type, data }) => seen.push(type === "added" ? data : type),
        onError,
      })""",
    "names": """connectShared("/live?channel=room:a %25é&channel=room:café", {
        name: "user",
        channels: query.getAll("channel"),
        onEvent: ({ channel }) => seen.push(channel),
        onError,
      })""",
    "answer": """connect("/answer", {
        onEvent: ({ type, data }) => type === "message" && seen.push(data),
        onError,
      })""",
}
# In "choices", a lowercase row is a task, and its uppercase row marks it as done.
TEMPLATES = {
    "form": """{% live url="/live" %}<h1>{{ rows|join }}</h1><form onsubmit="return false">
        <input name="note" id="note"></form>{% endlive %}""",
    "choices": """{% live url="/live" %}<ul>{% for row in rows|sort if row.islower() %}
        {% set done = row.upper() in rows %}
        <li id="row-{{ row }}">Task {{ row }}<form id="{{ row }}" action="/tasks/{{ row }}">
        <input type="checkbox" name="done" {{ "checked" if done }}>
        <input type="radio" name="state" value="open" {{ "checked" if not done }}>
        <input type="radio" name="state" value="closed" {{ "checked" if done }}>
        <input name="note" value="{{ row.upper() if done else row }}"></form></li>
        {% endfor %}</ul>{% endlive %}""",
    "members": """<!doctype html><body>
        {% macro fields() %}
          {% for name in members %}<input type="hidden" name="{{ name }}">{% endfor %}
        {% endmacro %}
        {% for name in members %}<img name="{{ name }}">{% endfor %}
        {% live url="/live" %}{% for row in rows|sort %}
        <form id="row-{{ row }}" class="of-{{ rows|length }}" style="order: {{ rows|length }}">
          {{ fields() }}<b>{{ row }}{{ rows|length }}</b><input name="note" id="note_{{ row }}">
        </form>{% endfor %}{% endlive %}
        <form>{{ fields() }}{% live url="/live" %}<b>{{ rows|length }}</b>{% endlive %}</form>""",
    "count": """<!doctype html><script src="/npm/{{ request.query_params.htmx }}/dist/htmx.js">
        </script><body>{% live url="/live" %}<p id="note">Welcome</p>
        {% for name in ["text", "whole", "partial"] %}
        <p><b id="{{ name }}" class="of-{{ rows|length }}">{{ rows|length }}</b></p>{% endfor %}
        {% endlive %}""",
}


class Site:
    """Its rows, its events and its answer outlast `restart`."""

    def __init__(self, folder):
        self.rows = []
        self.members = []
        self.runs_url = f"sqlite:///{folder}/runs.db?shared=true"
        self.url = None
        self._folder = folder
        self._port = 0
        self._live = self._engine = None
        self._running = ExitStack()

    def start(self):
        self._engine = sa.create_engine(f"sqlite:///{self._folder}/site.db")
        self._running.callback(self._engine.dispose)
        metadata = sa.MetaData()
        # No ordinary heartbeat releases what WebKit holds back.
        self._live = Live(self._engine, metadata=metadata, retry_ms=100, heartbeat=600)
        self._running.callback(self._live.close)
        metadata.create_all(self._engine)
        listener = socket.create_server(("127.0.0.1", self._port))
        self._port = listener.getsockname()[1]
        self.url = self._running.enter_context(serve_app(self._build_app(), listener=listener))

    def stop(self):
        self._running.close()

    async def restart(self):
        await asyncio.to_thread(self.stop)
        await asyncio.to_thread(self.start)

    def add(self, *rows, channel="rows"):
        for row in rows:
            self.rows.append(row)
            with self._engine.begin() as connection:
                self._live.publish(connection, channel, "added", row)

    def _build_app(self):
        live = self._live
        gateway = Gateway(self.runs_url)
        runs = Runs(gateway)

        @asynccontextmanager
        async def lifespan(_):
            async with gateway, runs:
                yield

        app = FastAPI(lifespan=lifespan, routes=build_client_routes())
        environment = jinja2.Environment(loader=jinja2.DictLoader(TEMPLATES), autoescape=True)
        templates = Jinja2Templates(env=environment)
        live.add_templates(environment)

        @live.channels(app, "/live")
        def choose_channels(request: Request):
            return request.query_params.getlist("channel") or ["rows"]

        @live.query("rows")
        def list_rows():
            return list(self.rows)

        live.channels(app, "/query")(lambda: [bind(list_rows)])

        @app.get("/answer")
        async def read_answer(request: Request):
            run = await runs.get("answer", user=None)
            return run.stream(request, retry_ms=100, heartbeat=600)

        @app.get("/away")
        async def show_other_page(seconds: float = 0):
            await asyncio.sleep(seconds)
            return HTMLResponse("<!doctype html><body id=away>")

        @app.get("/blocks/{name}")
        def show_block(request: Request, name: str):
            context = {"rows": list(self.rows), "members": self.members}
            return templates.TemplateResponse(request, name, context)

        @app.post("/partial")
        def send_partial(html: str):
            return HTMLResponse(html)

        app.mount("/npm", StaticFiles(directory=ROOT / "tests/interop/node_modules"))

        app.get("/rows")(lambda: list(self.rows))
        app.get("/clients/{name}")(lambda name: HTMLResponse(SCRIPT % CLIENTS[name]))
        app.get("/nothing", status_code=204)(lambda: None)
        return app
