"""The Flask application of `wsgi_site` with ``wsgi_push``, under a gunicorn with one worker."""

import ctypes
import os
import signal
import sys

from gunicorn.app.base import BaseApplication

from tests.chaos.programs.control import confirm
from tests.chaos.programs.defects import apply_defect
from tests.chaos.programs.wsgi_site import create_app

MAX_REQUESTS = 200
PR_SET_PDEATHSIG = 1


def die_with_master(_master, _worker):
    """The checker's cleanup kills only the process that it has started."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


class Server(BaseApplication):
    def load_config(self):
        settings = {
            "bind": f"127.0.0.1:{sys.argv[2]}",
            "threads": int(os.environ["CHAOS_THREADS"]),
            "max_requests": MAX_REQUESTS,
            "timeout": 120,
            "control_socket_disable": True,
            "post_fork": die_with_master,
            "when_ready": lambda _: confirm(),
        }
        for name, value in settings.items():
            self.cfg.set(name, value)

    def load(self):
        app = create_app(sys.argv[1], wsgi_push=True, wsgi_max_streams=None)
        app.add_url_rule("/pid", "pid", lambda: str(os.getpid()))
        return app


if __name__ == "__main__":
    with apply_defect():
        Server().run()
