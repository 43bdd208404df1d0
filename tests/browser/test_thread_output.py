"""A subprocess's output reaches an EventSource from a thread, on a single connection."""

import sys

import pytest

from tests.support.servers import serve_command

pytestmark = [pytest.mark.browser, pytest.mark.server]

READ_UNTIL_DONE = """(path) => new Promise((resolve, reject) => {
  const lines = [];
  const source = new EventSource(path);
  source.addEventListener("line", (event) => lines.push(event.data));
  source.addEventListener("done", () => { source.close(); resolve(lines.join(" ")); });
  source.onerror = () => { source.close(); reject(new Error(`ended at ${lines.length}`)); };
})"""


@pytest.mark.parametrize("runs", [1, pytest.param(20, marks=pytest.mark.long)])
async def test_every_line_arrives_before_done(page, runs):
    app = "tests.integration.answering_app:app"
    with serve_command(sys.executable, "-m", "uvicorn", app, "--port", "0") as url:
        await page.goto(f"{url}/healthz")
        for run in range(runs):
            lines = await page.evaluate(READ_UNTIL_DONE, f"/build/{run}")
            assert lines.split() == [str(line) for line in range(5000)]
