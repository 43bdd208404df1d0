"""Run the order demo on PostgreSQL, Redis and two nodes behind nginx.

Every server listens on its own loopback port and keeps its files in a temporary directory.
"""

import argparse
import asyncio
import signal
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from string import Template
lazy from collections.abc import Iterator

from tests.support.databases import postgres_server
from tests.support.ports import free_port
from tests.support.redis_servers import redis_server
from tests.support.servers import wait_until
from tidegate.demo.supervisor import Settings, supervise

NGINX = Template(r"""
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    scgi_temp_path temp;
    uwsgi_temp_path temp;

    # max_fails=0 lets a restarted node take requests immediately.
    upstream nodes {
        server 127.0.0.1:$first max_fails=0;
        server 127.0.0.1:$second max_fails=0;
    }

    server {
        listen 127.0.0.1:$port;
        proxy_http_version 1.1;
        proxy_set_header Host $http_host;
        proxy_buffering off;
        error_page 502 504 = @unavailable;

        location / { proxy_pass http://nodes; }
        location = /kill/node-1 { proxy_pass http://127.0.0.1:$first; }
        location = /kill/node-2 { proxy_pass http://127.0.0.1:$second; }

        location @unavailable {
            default_type text/plain;
            return 502 "The node is restarting.";
        }
    }
}
""")


@contextmanager
def run_nginx(port: int, first: int, second: int) -> Iterator[None]:
    with tempfile.TemporaryDirectory(prefix="tidegate-nginx-") as directory:
        config, log = Path(directory, "nginx.conf"), Path(directory, "error.log")
        config.write_text(NGINX.safe_substitute(port=port, first=first, second=second))
        with subprocess.Popen(["nginx", "-p", directory, "-c", config, "-e", log]) as nginx:
            try:
                pid_file = config.with_suffix(".pid")
                wait_until(lambda: pid_file.exists() or nginx.poll() is not None, 120)
                if nginx.poll() is not None:
                    sys.exit(f"nginx could not start on port {port}.")
                yield
            finally:
                nginx.kill()


def main() -> None:
    parser = argparse.ArgumentParser(prog="make demo-cluster", description=__doc__)
    parser.add_argument("--port", type=int, help="nginx's port; by default a free one")
    port = parser.parse_args().port or free_port()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit(1))  # clean up if interrupted during startup
    ports = [free_port(), free_port()]
    with run_nginx(port, *ports), postgres_server() as postgres, redis_server() as redis:
        settings = Settings(database=postgres.create_database(), broker=redis.url, ports=ports)
        asyncio.run(supervise(settings, f"http://127.0.0.1:{port}/", partial(print, flush=True)))


if __name__ == "__main__":
    main()
