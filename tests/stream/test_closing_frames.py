import json

from tidegate.sse import Decoder
from tidegate.stream.frames import revoked_bytes, token_expired_bytes


def last_words(data):
    decoder = Decoder()
    return [json.loads(event.data)["data"] for event in decoder.feed(data)], decoder.retry


def test_token_expired_frame_has_retry():
    (told,), retry = last_words(token_expired_bytes(3000, 1))
    assert (told["errorKind"], retry) == ("token_expired", 3000)


def test_revoked_frame_has_no_retry():
    (told,), retry = last_words(revoked_bytes(1))
    assert (told["errorKind"], retry) == ("revoked", None)
