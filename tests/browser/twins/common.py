"""Code shared by the three sites. Each runs in its own directory, and reads its setup there.

They have the same routes, and differ from their twins only where they test `IS_LIVE`.
"""

import atexit
import json
import logging
import signal
import time
from pathlib import Path

SETUP = json.loads(Path("setup.json").read_text())
IS_LIVE = SETUP["is_live"]
SECRET = "only for tests " * 4
SESSION_SECONDS = 3600

log = logging.getLogger("site")
logging.basicConfig(filename="site.log", level="DEBUG", format="%(levelname)s %(name)s %(message)s")
atexit.register(log.warning, "the process has run its exit hook")


def build_templates(notes_tag, hits_tag):
    """Return the pages by name. Django and Jinja both understand them."""

    def wrap(tag, content):
        return f"{{% {tag} %}}{content}{{% endlive %}}" if IS_LIVE else content

    start = '<!doctype html><link rel="icon" href="data:,"><body>'
    messages = "{% for message in messages %}<output>{{ message }}</output>{% endfor %}"
    form = '<form method="post"><input type="hidden" value="{{ csrf_token }}"></form>'
    notes = "<ul>{% for note in notes %}<li>{{ note }}</li>{% endfor %}</ul>"
    return {
        "notes.html": f"{start}{messages}{form}{wrap(notes_tag, notes)}</body>",
        "popular.html": f"{start}{wrap(hits_tag, '<p>{{ hits }}</p>')}</body>",
    }


def is_refresh(headers):
    return "Tidegate-Refresh" in headers


def wait_if_held(name):
    """Wait while the test holds requests of this name."""
    hold = Path(f"{name}.hold")
    if hold.exists():
        Path(f"{name}.waiting").touch()
        deadline = time.monotonic() + 60
        while hold.exists() and time.monotonic() < deadline:
            time.sleep(0.02)


def add_signal_handler():
    """Put the site's own handler before the server's."""
    previous = signal.getsignal(signal.SIGTERM)

    def handle(number, frame):
        log.warning("the site has received SIGTERM")
        previous(number, frame)

    if callable(previous):
        signal.signal(signal.SIGTERM, handle)
