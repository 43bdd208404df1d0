"""``tidegate doctor`` against a node, directly and behind real proxies."""

import json

import pytest

from tests.integration.reverse_proxies import CONFIGURATIONS, run_proxy
from tests.support.ports import free_port
from tests.web.support import TOKEN, make_token, serve_secured
from tidegate.cli.app import run

ORIGIN = "https://app.example"
UNBUFFERED = "proxy_buffering off;"


@pytest.fixture(scope="module")
def node():
    with serve_secured("--allow-origin", ORIGIN, gateway__heartbeat="0.3") as process:
        yield process


@pytest.fixture
def doctor(capfd):
    def find_problems(url, *options):
        defaults = ["--token", TOKEN, "--origin", ORIGIN, "--idle", "0", "--timeout", "20"]
        status = run(["doctor", url, "--json", *defaults, *options])
        findings = [json.loads(line) for line in capfd.readouterr().out.splitlines()]
        assert len(findings) == 7
        assert status == any(finding["status"] == "fail" for finding in findings)
        return {
            finding["check"]: finding["fix"]
            for finding in findings
            if finding["status"] in {"warn", "fail"}
        }

    return find_problems


def test_a_plain_node_only_lacks_http2(node, capfd):
    assert run(["doctor", node, "--token", TOKEN, "--idle", "2", "--timeout", "20"]) == 0
    output = capfd.readouterr().out
    assert "Fix: Enable TLS and HTTP/2" in output
    assert output.endswith("5 ok, 1 warn, 1 skip\n")


@pytest.mark.slow
def test_mistakes_name_their_fix(node, doctor):
    assert "--token" in doctor(node, "--token", "wrong")["connection"]
    assert "--token" in doctor(node, "--token", make_token())["buffering"]
    assert "--channel" in doctor(node, "--channel", "a b")["connection"]
    assert "--allow-origin" in doctor(node, "--origin", "https://other.example")["cors"]
    assert "URL" in doctor(f"{node}/wrong")["connection"]
    assert "URL" in doctor(f"http://127.0.0.1:{free_port()}")["connection"]


@pytest.mark.backends
@pytest.mark.parametrize("example", CONFIGURATIONS)
def test_the_example_configurations_pass(node, doctor, tmp_path, example):
    with run_proxy(example, tmp_path, node.address) as proxy:
        assert doctor(proxy.url, "--cacert", f"{tmp_path}/certificate.pem", "--idle", "2") == {}


@pytest.mark.backends
@pytest.mark.parametrize(
    ("check", "changes"),
    [
        ("buffering", {UNBUFFERED: "proxy_ignore_headers X-Accel-Buffering;"}),
        ("compression", {UNBUFFERED: "gzip_types text/event-stream;"}),
        ("resume", {UNBUFFERED: 'proxy_set_header Last-Event-ID "";'}),
        ("cors", {UNBUFFERED: "add_header Access-Control-Allow-Origin *;"}),
    ],
)
def test_a_misconfigured_nginx_is_flagged(node, doctor, tmp_path, check, changes):
    with run_proxy("nginx/tidegate.conf", tmp_path, node.address, changes=changes) as proxy:
        problems = doctor(proxy.url, "--cacert", f"{tmp_path}/certificate.pem", "--timeout", "2")
    assert list(problems) == [check]


@pytest.mark.backends
def test_an_idle_timeout_below_the_heartbeat_is_flagged(doctor, tmp_path):
    changes = {"proxy_read_timeout 60s": "proxy_read_timeout 2s"}
    with (
        serve_secured() as node,
        run_proxy("nginx/tidegate.conf", tmp_path, node.address, changes=changes) as proxy,
    ):
        assert "proxy_read_timeout" in doctor(proxy.plain, "--idle", "30")["idle"]


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/v1/stream", "/v1/stream?channel=news"])
def test_a_stream_url_is_reduced_to_the_base_url(node, doctor, path):
    assert doctor(f"{node}{path}") == doctor(node)
