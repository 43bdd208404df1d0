import msgspec

from tidegate.gateway.subscription.events import GatewayEvent
from tidegate.gateway.wire.frames import ControlFrame


def test_a_control_frame_has_no_id_and_its_state_is_decoded():
    data = {"channel": "a", "state": msgspec.Raw(b'{"n":[1]}')}
    made = GatewayEvent.of_control(ControlFrame("channel_snapshot", data, 7), "cursor")
    assert (made.id, made.channel, made.type) == (None, "a", "channel_snapshot")
    assert made.data == {"channel": "a", "state": {"n": [1]}}
    assert made.meta == {"serverTimestamp": 7}
