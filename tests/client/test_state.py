"""An exception in the `on_state` callback is logged and does not propagate."""

from tidegate.client.state import StreamState, report


def test_callback_exception_is_logged(caplog):
    def display(state):
        raise RuntimeError("no screen")

    report(display, StreamState("waiting", 1, 2.0, "gone"))
    assert "on_state raised for waiting" in caplog.text
    assert "no screen" in caplog.text
