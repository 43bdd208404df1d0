"""The nginx example that spreads channels over nodes without a shared broker."""

import httpx
import pytest

from tests.integration.reverse_proxies import run_proxy
from tests.multinode.support import serve_node

pytestmark = pytest.mark.backends


def test_streams_and_publishes_of_a_shard_reach_only_its_node(tmp_path):
    def publish(shard):
        event = {"channel": f"room:{shard}", "type": "tick"}
        return http.post(f"/v1/publish?shard={shard}", json=event)

    with serve_node("memory:") as first_node, serve_node("memory:") as second_node:
        changes = {"127.0.0.1:8766": second_node.removeprefix("http://")}
        with (
            run_proxy(
                "nginx/consistent-hash.conf", tmp_path, first_node.address, changes=changes
            ) as nginx,
            httpx.Client(base_url=nginx.plain, timeout=10, trust_env=False) as http,
        ):
            for shard in range(40):
                with http.stream("GET", f"/v1/stream?shard={shard}&channel=room:{shard}") as stream:
                    lines = stream.iter_lines()
                    assert "event: stream_open" in lines
                    assert publish(shard).is_success
                    assert "event: tick" in lines
            assert publish("").status_code == publish("a%3Ab").status_code == 400

            on_one = [
                "tick" in http.get(f"{first_node}/v1/channels/room:{shard}/history").text
                for shard in range(40)
            ]
            assert set(on_one) == {True, False}
            second_node.process.kill()
            second_node.process.wait(30)
            assert [publish(shard).is_success for shard in range(40)] == on_one
