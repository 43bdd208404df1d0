import msgspec
import pytest

from tidegate.stream.requests import BadInput, decoded, shown


def code(call, *args):
    with pytest.raises(BadInput) as caught:
        call(*args)
    assert caught.value.error.isascii()
    return caught.value.code


@pytest.mark.parametrize("body", [b"", b"{", b"\xff", b'{"n":1} x', b"[" * 100_000])
def test_invalid_json_is_rejected(body):
    assert code(decoded, msgspec.json.Decoder(), body) == "invalid_json"


def test_echoed_input_is_escaped_and_truncated():
    assert shown("a\x1b") == "'a\\x1b'"
    assert len(shown("é" * 1000)) < 400
    assert shown("x" * 81).endswith("...")
