"""nginx and Caddy in front of a node, on free ports, with the files of ``examples/``."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from tests.support.certificates import make_certificate
from tests.support.ports import free_port
from tests.support.servers import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


EXAMPLES = Path(__file__).parents[2] / "examples"
CONFIGURATIONS = (
    "nginx/short.conf",
    "nginx/tidegate.conf",
    "caddy/short.Caddyfile",
    "caddy/Caddyfile",
)
"""Those of ``examples/``, by their paths in it."""
PAGE = "<!doctype html><title>a page</title>"

# What stands around a site in /etc/nginx/nginx.conf, with Debian's `gzip on`.
_NGINX = """
daemon off;
worker_processes 1;
pid nginx.pid;
{user}
events {{ worker_connections 768; }}
http {{
    access_log off;
    gzip on;
    {more}
    client_body_temp_path body; proxy_temp_path proxy;
    fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    include site.conf;
}}
"""
_CADDY = """
{{
	admin unix/{folder}/admin.sock
	auto_https disable_redirects
}}
"""


class ReverseProxy:
    """A reverse proxy's process, which can be restarted on the same ports.

    Attributes:
        url: its HTTPS URL, which has a self-signed certificate.
        plain: its URL without TLS.
    """

    def __init__(self, configuration: str, folder: Path, upstream: tuple[str, int]) -> None:
        self._folder = folder
        self._is_nginx = configuration.startswith("nginx/")
        self._ports = [free_port(), free_port()]
        self._process: subprocess.Popen[bytes] | None = None
        self._upstream = f"{upstream[0]}:{upstream[1]}"
        self._source = (EXAMPLES / configuration).read_text(encoding="utf-8")
        self.url, self.plain = (
            f"{scheme}://127.0.0.1:{port}"
            for scheme, port in zip(("https", "http"), self._ports, strict=True)
        )

    def configure(self, changes: Mapping[str, str], more: str = "") -> None:
        """Write the configuration, with the test's paths and ports filled in.

        Args:
            changes: further strings in the example, and their replacements.
            more: lines for nginx's ``http`` block.
        """
        folder = self._folder
        page = folder / "page"
        page.mkdir(exist_ok=True)
        (page / "index.html").write_text(PAGE, encoding="utf-8")
        certificate, key = make_certificate(folder)
        changes = {"127.0.0.1:8765": self._upstream, **changes}
        host = "live.example" if "live.example" in self._source else "app.example"
        if host == "app.example":
            changes["/srv/app"] = str(page)
        if self._is_nginx:
            changes["listen 443 ssl http2;"] = (
                f"listen 127.0.0.1:{self._ports[0]} ssl http2; listen 127.0.0.1:{self._ports[1]};"
            )
            changes[f"/etc/ssl/{host}/fullchain.pem"] = str(certificate)
            changes[f"/etc/ssl/{host}/privkey.pem"] = str(key)
            # It would give its workers to a user who may not see the page.
            user = "user root root;" if os.geteuid() == 0 else ""
            (folder / "nginx.conf").write_text(_NGINX.format(user=user, more=more))
            (folder / "site.conf").write_text(_filled(self._source, changes), encoding="utf-8")
        else:
            changes[f"\n{host} {{"] = f"\n{self.url} {{\n\ttls {certificate} {key}"
            text = _CADDY.format(folder=folder) + _filled(self._source, changes)
            (folder / "Caddyfile").write_text(text, encoding="utf-8")

    def start(self) -> None:
        """Start the proxy, and wait until it responds."""
        assert self._process is None
        command = (
            ["nginx", "-p", str(self._folder), "-c", "nginx.conf", "-e", "stderr"]
            if self._is_nginx
            else ["caddy", "run", "--config", "Caddyfile", "--adapter", "caddyfile"]
        )
        assert shutil.which(command[0]), f"{command[0]} is not installed"
        home = str(self._folder)
        with (self._folder / "log").open("ab") as log:
            self._process = process = subprocess.Popen(
                command,
                cwd=self._folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**os.environ, "HOME": home, "XDG_DATA_HOME": home, "XDG_CONFIG_HOME": home},
                start_new_session=True,
            )
        wait_until(lambda: process.poll() is not None or _listens(self._ports[0]))
        assert process.poll() is None, (self._folder / "log").read_text(encoding="utf-8")

    def reload(self) -> None:
        """Reload the configuration, and wait until only the new one accepts connections."""
        process = self._process
        assert process is not None
        if self._is_nginx:
            workers = _children(process.pid)
            process.send_signal(signal.SIGHUP)
            wait_until(lambda: _children(process.pid) - workers)
            # Old workers accept for another 100 ms, then close connections that have no request.
            wait_until(lambda: all(map(_is_shutting_down, workers)))
            return
        command = ["caddy", "reload", "--force", "--config", "Caddyfile", "--adapter", "caddyfile"]
        subprocess.run(command, cwd=self._folder, check=True, capture_output=True, timeout=30)

    def stop(self) -> None:
        """Stop the proxy, and close all its connections."""
        process, self._process = self._process, None
        if process is None:
            return
        if self._is_nginx:
            process.terminate()
        else:
            # It would wait for its streams, until whoever has started it loses patience.
            process.kill()
        process.wait(20)


@contextmanager
def run_proxy(
    configuration: str,
    folder: Path,
    upstream: tuple[str, int],
    *,
    changes: Mapping[str, str] | None = None,
    more: str = "",
) -> Iterator[ReverseProxy]:
    """Run a proxy until the block ends.

    Args:
        configuration: one of `CONFIGURATIONS`.
        folder: an empty directory.
        upstream: the address of the node.
        changes: see `ReverseProxy.configure`, as for ``more``.
    """
    proxy = ReverseProxy(configuration, folder, upstream)
    proxy.configure(changes or {}, more)
    proxy.start()
    try:
        yield proxy
    finally:
        proxy.stop()


def _filled(text: str, changes: Mapping[str, str]) -> str:
    for old, new in changes.items():
        assert old in text, f"the example has no {old!r} any more"
        text = text.replace(old, new)
    return text


def _listens(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), timeout=5).close()
    except OSError:
        return False
    return True


def _children(pid: int) -> set[str]:
    return set(Path(f"/proc/{pid}/task/{pid}/children").read_text(encoding="utf-8").split())


def _is_shutting_down(worker: str) -> bool:
    try:
        title = Path(f"/proc/{worker}/cmdline").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return True
    return b"is shutting down" in title
