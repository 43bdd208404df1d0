"""The manual's recipe for fetch-event-source delivers events, ends, and reports a refusal."""

import re
import subprocess
from pathlib import Path

import httpx

from tests.integration.followers import NODE, PROGRAMS
from tests.support.servers import serve_process

EXAMPLE = Path(__file__).parents[2] / "examples/fetch_event_source.js"
TOKEN = "a-token-of-many-characters"
PAGE = f"""
import {{ createRequire }} from "node:module";
globalThis.document = {{ addEventListener() {{}}, removeEventListener() {{}} }};
globalThis.window = globalThis;
const {{ fetchEventSource }} = createRequire(import.meta.url)("@microsoft/fetch-event-source");
const [url, show, getToken] = [process.argv[1], console.log, () => "{TOKEN}"];
"""


def test_the_recipe_follows_a_session_to_its_end():
    (recipe,) = re.findall(r"import { fetchEventSource }.*?\n(.*)", EXAMPLE.read_text(), re.DOTALL)
    headers = {"Authorization": f"Bearer {TOKEN}"}
    with (
        serve_process("--token", TOKEN) as server,
        httpx.Client(base_url=str(server), headers=headers, timeout=30, trust_env=False) as http,
    ):
        http.post("/session", json={"sessionId": "s"}).raise_for_status()
        http.post("/session/s/events", json={"type": "order.shipped", "data": "42"})
        url = f"{server}/session/s/events?lastEventId=0"
        command = [NODE, "--input-type=module", "-e", PAGE + recipe, url]
        with subprocess.Popen(command, cwd=PROGRAMS, stdout=subprocess.PIPE) as page:
            try:
                assert page.stdout.readline() == b"42\n"
                http.delete("/session/s")
                assert page.wait(60) == 0
            finally:
                page.kill()
        refused = subprocess.run(
            command, cwd=PROGRAMS, capture_output=True, timeout=60, check=False
        )
        assert b"HTTP 404" in refused.stderr
        assert refused.returncode == 1
