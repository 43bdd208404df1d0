import logging

import pytest
import uvicorn

from tests.stream.takers import BY_ASGI, Taker, ask
from tests.support.servers import serve_app
from tidegate.stream import DetachProtocol
from tidegate.stream._uvicorn.self_check import can_detach


@pytest.fixture(autouse=True)
def unchecked():
    can_detach.cache_clear()
    yield
    can_detach.cache_clear()


def test_an_unknown_uvicorn_version_still_detaches(monkeypatch, caplog):
    monkeypatch.setattr(uvicorn, "__version__", "9.0.0")
    taker = Taker()
    with serve_app(taker) as url:
        assert BY_ASGI not in ask(url)
    assert taker.prepared == [True]
    assert "self-check" not in caplog.text


def test_a_passing_check_logs_nothing(caplog):
    caplog.set_level(logging.INFO)
    assert can_detach(DetachProtocol)
    assert caplog.records == []


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (lambda protocol, cycle: protocol.connections.add(protocol), "still tracks"),
        (lambda protocol, cycle: setattr(cycle, "disconnected", False), "no disconnect"),
        (lambda protocol, cycle: cycle.logger.error("incomplete"), "logged an error"),
        (lambda protocol, cycle: delattr(cycle, "flow"), "AttributeError"),
    ],
)
def test_changed_behaviour_falls_back_with_one_warning(change, cause, monkeypatch, caplog):
    leave = DetachProtocol.leave

    def changed_leave(protocol, cycle):
        leave(protocol, cycle)
        change(protocol, cycle)

    monkeypatch.setattr(DetachProtocol, "leave", changed_leave)
    with serve_app(Taker()) as url:
        assert BY_ASGI in ask(url)
        assert BY_ASGI in ask(url)
    (warning,) = [message for message in caplog.messages if "self-check" in message]
    assert cause in warning
