"""Publish straight to the nodes, without retries, and record what they acknowledge."""

import json
import random
import secrets
import sys
from functools import partial

import httpx

from tests.chaos.programs.control import generate_load, record


def publish(http, nodes, channels):
    for channel in channels:
        node, event_id = random.choice(list(nodes)), secrets.token_hex(6)
        event = {"channel": channel, "type": "tick", "data": {"id": event_id}}
        try:
            response = http.post(f"{nodes[node]}/v1/publish", json=event)
        except httpx.TransportError:
            return False
        if response.status_code == 503:
            return False
        assert response.is_success, response.text
        record([channel, event_id, node])
    return True


if __name__ == "__main__":
    with httpx.Client(timeout=60, trust_env=False) as client:
        generate_load(partial(publish, client, json.loads(sys.argv[1])))
