from contextlib import contextmanager

import httpx
import pytest

from tests.server.h2_client import H2Client
from tests.support.certificates import make_certificate
from tests.support.servers import serve_process, wait_until

pytestmark = pytest.mark.server


@pytest.fixture(scope="module")
def encrypted(tmp_path_factory):
    """The flags that enable TLS."""
    certificate, key = make_certificate(tmp_path_factory.mktemp("tls"))
    return "--tls-cert", str(certificate), "--tls-key", str(key)


@contextmanager
def serve_http2(encrypted):
    with serve_process("--dev", "--http2", *encrypted) as served:
        yield served
        assert "Traceback" not in served.output


@pytest.fixture(scope="module")
def shared_node(encrypted):
    with serve_http2(encrypted) as served:
        yield served


@pytest.fixture
def node(request, encrypted):
    """The shared server, or a new one for a test that stops it."""
    if getattr(request, "param", "shared") == "shared":
        yield request.getfixturevalue("shared_node")
    else:
        with serve_http2(encrypted) as served:
            yield served


@pytest.fixture
def http(node):
    with httpx.Client(base_url=str(node), verify=False, trust_env=False, timeout=20) as client:
        yield client


@pytest.fixture
def client(node):
    with H2Client(node.address) as client:
        yield client


def publish(http, channel, data):
    item = {"channel": channel, "type": "said", "data": data}
    assert http.post("/v1/publish", json=item).status_code == 200


def subscribers(http, channel):
    return http.get(f"/v1/channels/{channel}").json()["subscribers"]


def follow(client, channel):
    stream = client.get(f"/v1/stream?channel={channel}")
    client.until(lambda: b"event: stream_open\n" in client.data[stream])
    return stream


def test_cancelling_one_stream_keeps_the_connection(client, http):
    first, second = follow(client, "a"), follow(client, "a")
    client.cancel(first)
    wait_until(lambda: subscribers(http, "a") == 1)
    publish(http, "a", "hello")
    client.until(lambda: b'"data":"hello"' in client.data[second])


@pytest.mark.slow
def test_stalled_stream_is_evicted_alone(client, http):
    stalled, read = follow(client, "busy"), follow(client, "quiet")
    for _ in range(1000):
        publish(http, "busy", "x" * 20_000)
        if not subscribers(http, "busy"):
            break
    # Long before all that is in the server's memory.
    assert not subscribers(http, "busy")
    client.until(lambda: stalled in client.ended)
    assert client.ended[stalled] is False
    assert len(client.data[stalled]) == 65_535
    publish(http, "quiet", "hello")
    client.until(lambda: b'"data":"hello"' in client.data[read])


def test_large_response_follows_flow_control(client, http):
    for number in range(30):
        publish(http, "long", f"{number} " + "x" * 20_000)
    stream = client.get("/v1/channels/long/history?limit=30")
    client.until(lambda: len(client.data[stream]) == 65_535)
    client.credit(stream, 2**20)
    client.until(lambda: stream in client.ended)
    assert client.ended[stream]
    assert len(client.data[stream]) > 600_000
    assert client.data[stream].endswith(b"}")


@pytest.mark.parametrize("node", ["own"], indirect=True)
@pytest.mark.slow
def test_a_stop_ends_the_streams_of_both_http_versions_gracefully(client, http, node):
    streams = [follow(client, "a") for _ in range(3)]
    with http.stream("GET", "/v1/stream?channel=a") as response:
        assert response.http_version == "HTTP/1.1"
        pieces = response.iter_text()
        assert next(pieces).startswith("retry: ")
        node.process.terminate()
        assert '"errorKind":"draining"' in "".join(pieces)
    client.until(lambda: len(client.ended) == 3)
    assert all(client.ended.values())
    assert all(b'"errorKind":"draining"' in client.data[stream] for stream in streams)
    client.close()
    http.close()
    assert node.process.wait(20) == 0
