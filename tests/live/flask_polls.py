"""Polls through Flask's test client."""

from tests.support.servers import wait_until

TIMEOUT = 60


def poll(client, path="/ada/live", **headers):
    """Return the first response that is not a temporary refusal."""
    responses = []
    wait_until(
        lambda: (
            responses.append(client.get(path, headers=headers)) or responses[-1].status_code != 503
        ),
        TIMEOUT,
    )
    return responses[-1]
