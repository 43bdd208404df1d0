"""``wsgi_push`` behind nginx, and on servers whose sockets do not carry plain HTTP."""

import re
import ssl
from functools import partial

import httpx
import pytest

from tests.support.certificates import make_certificate
from tests.support.ports import free_port
from tests.support.servers import read_until, serve_command, wait_until
from tests.wsgi_push.running import SERVERS, Site, create_site, run_site

pytestmark = [pytest.mark.backends, pytest.mark.linux, pytest.mark.timeout(300)]

NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
http {
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    uwsgi_temp_path .; scgi_temp_path .;
    server { listen 127.0.0.1:%d; location / { %s } }
}
"""
PARAMETERS = """
    KIND_param REQUEST_METHOD $request_method; KIND_param PATH_INFO $document_uri;
    KIND_param QUERY_STRING $query_string; KIND_param SERVER_NAME 127.0.0.1;
    KIND_param SERVER_PORT $server_port; KIND_param CONTENT_LENGTH $content_length;
    KIND_param SERVER_PROTOCOL HTTP/2.0; KIND_pass unix:SOCKET;
"""  # nginx reports the browser's protocol
UPSTREAMS = {
    "http": ("sync", "--bind=unix:SOCKET", "proxy_pass http://unix:SOCKET;"),
    "uwsgi": ("uwsgi", "--socket=SOCKET", PARAMETERS.replace("KIND", "uwsgi")),
    "fastcgi": ("uwsgi", "--fastcgi-socket=SOCKET", PARAMETERS.replace("KIND", "fastcgi")),
}


@pytest.mark.parametrize("protocol", UPSTREAMS)
def test_behind_nginx(tmp_path_factory, protocol):
    folder = tmp_path_factory.mktemp("site")  # a socket's path must be short
    server, listener, location = (
        text.replace("SOCKET", f"{folder}/app.sock") for text in UPSTREAMS[protocol]
    )
    port = free_port()
    (folder / "nginx.conf").write_text(NGINX % (port, location))
    nginx = "nginx", "-e", "stderr", "-p", str(folder), "-c", "nginx.conf"
    with (
        run_site(folder, "flask", server, listener) as site,
        serve_command(*nginx, port=port, alive="/do/pid") as url,
        httpx.stream("GET", f"{url}/live", timeout=30, trust_env=False) as response,
    ):
        lines = response.iter_lines()
        opening = next(line for line in lines if line.startswith("data:"))
        if protocol == "fastcgi":
            assert '"poll":true' in opening
            list(lines)
            wait_until(site.list_fallbacks)
        else:
            site.commit("through nginx")
            assert any("through nginx" in line for line in lines)


def test_many_tabs_behind_a_default_nginx_leave_room_for_pages(tmp_path):
    """Debian allows 768 connections per process, and a proxied stream takes two."""
    port = free_port()
    with run_site(tmp_path, "flask", "sync", "--workers=4", namespaces=[]) as site:
        config = NGINX % (port, f"proxy_pass {site.server};")
        config = config.replace("events {}", "events { worker_connections 768; }")
        (tmp_path / "nginx.conf").write_text(config)
        nginx = "nginx", "-e", "stderr", "-p", str(tmp_path), "-c", "nginx.conf"
        with (
            serve_command(*nginx, port=port, alive="/do/pid") as url,
            httpx.Client(base_url=str(url), timeout=60, trust_env=False) as http,
        ):
            proxied = Site(url, http)
            streams, cursors = [], []
            while len(streams) + len(cursors) < 500:
                sock = proxied.connect()
                received = read_until(sock, b"\r\n\r\n", 60)
                if b"content-length" not in received.lower():
                    streams.append(sock)
                    continue
                sock.close()
                if cursor := re.search(rb"(?i)last-event-id: (\S+)", received):
                    cursors.append(cursor[1].decode())  # otherwise a worker is still starting
            assert 25 <= len(streams) <= 100
            assert http.get("/do/pid").status_code == 200
            proxied.commit("for every tab")
            for sock in streams:
                read_until(sock, b"for every tab", 60)
            for cursor in cursors:
                poll = partial(http.get, "/live?tidegate_poll=1", headers={"Last-Event-ID": cursor})
                wait_until(lambda poll=poll: "for every tab" in poll().text)
            proxied.close_streams()


def test_uwsgis_own_tls_polls_and_leaves_its_plain_socket_streaming(tmp_path):
    certificate, key = make_certificate(tmp_path)
    port = free_port()
    listener = f"--https-socket=127.0.0.1:{port},{certificate},{key}"
    context = ssl.create_default_context(cafile=certificate)
    with run_site(tmp_path, "flask", "uwsgi", listener) as site:
        url = f"https://127.0.0.1:{port}/live"
        assert '"poll":true' in httpx.get(url, verify=context, timeout=30, trust_env=False).text
        wait_until(site.list_fallbacks)
        assert "TLS" in site.list_fallbacks()[0]
        site.follow()


def test_gunicorns_own_tls_polls(tmp_path):
    certificate, key = make_certificate(tmp_path)
    port = free_port()
    command = SERVERS["sync"].format(app=create_site(tmp_path, "flask"), port=port).split()
    command += ["--chdir", str(tmp_path), "--certfile", str(certificate), "--keyfile", str(key)]
    context = ssl.create_default_context(cafile=certificate)
    with serve_command(*command, port=port, alive="/do/pid") as server:
        url = f"{server}/live"
        wait_until(lambda: '"poll":true' in httpx.get(url, verify=context, trust_env=False).text)
        wait_until(lambda: "as for TLS" in server.output)
