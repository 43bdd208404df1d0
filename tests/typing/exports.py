"""What type checkers accept and reject. Strict mypy reports an ``ignore`` that is not needed."""

from typing import assert_type
from uuid import uuid4

import tidegate
from tidegate import gateway, stream, testing
from tidegate.gateway import Grant, subscription


def list_unknown_names() -> list[object]:
    return [
        tidegate.Grant,  # type: ignore[attr-defined]
        gateway.Unknown,  # type: ignore[attr-defined]
        stream.Unknown,  # type: ignore[attr-defined]
        subscription.Unknown,  # type: ignore[attr-defined]
        testing.Unknown,  # type: ignore[attr-defined]
    ]


def list_lazy_names() -> list[type]:
    return [tidegate.Live, gateway.Gateway, stream.GunicornWorker, testing.SseClient]


def create_grants() -> None:
    assert_type(Grant(user=7, subscribe=["a"], publish={"b"}, presence="c").user, str | None)
    Grant(user=uuid4(), token_id=7)
    Grant(subscribe=[7])  # type: ignore[list-item]
