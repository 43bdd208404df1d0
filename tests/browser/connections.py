"""A site whose page opens streams, and a switch for the visibility of a tab."""

import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from fastapi.responses import HTMLResponse

from tests.support.servers import serve_app
from tidegate import Live

PAGE = """<!doctype html><script type="module">
  import { connect, follow } from "/live/client.js";
  const query = new URLSearchParams(location.search);
  Object.assign(window, { seen: [], opens: 0, loads: 0 });
  addEventListener("pageshow", (event) => (window.restored = event.persisted));
  if (query.has("insecure")) delete Navigator.prototype.locks;
  const onControl = ({ type }) => type === "stream_open" && opens++;
  window.stream = query.has("connect")
    ? connect("/live", { onControl, onEvent: ({ data }) => seen.push(data.n) })
    : follow("/live", {
        onControl,
        load: async () => (loads++, (await fetch("/numbers")).json()),
        onData: (numbers) => (seen = numbers),
      });
</script>"""


async def set_hidden(page, hidden):
    """Automated tabs are always visible."""
    await page.evaluate(
        """value => {
            Object.defineProperty(document, "hidden", { value, configurable: true });
            document.dispatchEvent(new Event("visibilitychange"));
        }""",
        hidden,
    )


@pytest.fixture
def site(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/site.db")
    metadata = sa.MetaData()
    live, app, numbers = Live(engine, metadata=metadata), FastAPI(), []
    metadata.create_all(engine)

    @live.channels(app, "/live")
    def choose_channels():
        return ["numbers", "quiet"]

    @app.get("/page", response_class=HTMLResponse)
    def show_page():
        return PAGE

    @app.get("/numbers")
    def list_numbers():
        return numbers

    @app.post("/numbers")
    def add_number():
        numbers.append(len(numbers))
        with engine.begin() as connection:
            live.publish(connection, "numbers", "added", {"n": numbers[-1]})

    with serve_app(app) as url:
        yield url
    engine.dispose()
