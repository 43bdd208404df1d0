"""Runs one of the applications. The argument has its options, as JSON."""

import importlib
import json
import logging
import sys

from tests.soak.programs import census

LOG_FORMAT = "%(asctime)s %(levelname)s %(name)s %(message)s"


def create_app(options):
    return importlib.import_module(f"tests.soak.programs.{options['app']}").create_app(options)


def run_serve(options):
    from tidegate.cli import main

    census.start_answering(options["census"], options["port"])
    sys.argv = ["tidegate", "serve", "--config", "tidegate.toml", "--port", str(options["port"])]
    main()


def run_uvicorn(options):
    import uvicorn

    logging.basicConfig(format=LOG_FORMAT)
    census.start_answering(options["census"], options["port"])
    uvicorn.run(create_app(options), port=options["port"], log_level="warning")


def run_gunicorn(options):
    from gunicorn.app.base import BaseApplication

    class Server(BaseApplication):
        def load_config(self):
            self.cfg.set("bind", f"127.0.0.1:{options['port']}")
            self.cfg.set("threads", options["threads"])
            self.cfg.set("timeout", 120)
            self.cfg.set("control_socket_disable", True)

        def load(self):  # in the only worker
            census.start_answering(options["census"], options["port"])
            return create_app(options)

    logging.basicConfig(format=LOG_FORMAT)
    Server().run()


if __name__ == "__main__":
    servers = {"serve": run_serve, "uvicorn": run_uvicorn, "gunicorn": run_gunicorn}
    arguments = json.loads(sys.argv[1])
    servers[arguments["server"]](arguments)
