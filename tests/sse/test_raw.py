import pytest

from tidegate.sse.raw import encode_raw, parse_format


@pytest.mark.parametrize(
    ("kind", "envelope", "frame"),
    [
        ("a", b'{"data":{"n":1}}', b'event: a\ndata: {"n":1}\n\n'),
        ("message", b"{}", b"data: null\n\n"),
        ("message", rb'{"data":"a\r\nb\rid: 1"}', b"data: a\ndata: b\ndata: id: 1\n\n"),
        ("a", b'{"data":{]}', b'event: event_unserializable\ndata: {"type":"a"}\n\n'),
    ],
)
def test_a_frame_has_only_the_data(kind, envelope, frame):
    assert encode_raw(kind, envelope) == frame


def test_formats():
    assert [*map(parse_format, [None, "envelope", "raw"])] == ["envelope", "envelope", "raw"]
    with pytest.raises(ValueError, match="'json'; use envelope or raw"):
        parse_format("json")
