"""Application data is encoded the same way by channels, the gateway and the bus."""

import dataclasses
import datetime as dt
import json
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec
import numpy as np
import pydantic
import pytest

from tidegate import Channel
from tidegate._internal.serialization import dump_json
from tidegate.events import Envelope, RawEvent, codec, event
from tidegate.events.model.declaration import declaration_of
from tidegate.gateway.http.payloads import PublishBody
from tidegate.stream.requests import BadInput, decoded


@event("serialization.model")
class Model(pydantic.BaseModel):
    value: Any


@event("serialization.struct")
class Struct(msgspec.Struct):
    value: Any


@event("serialization.dataclass")
@dataclasses.dataclass
class Dataclass:
    value: Any


VALUES = [
    ("well done \ud83c", "well done \ufffd"),
    ("\udf89 and \ud83c!", "\ufffd and \ufffd!"),
    ("\ud83c\udf89", "🎉"),
    (np.float32(0.5), 0.5),
    (np.longdouble(0.5), 0.5),
    (np.uint64(2**63), 2**63),
    (np.True_, True),
    ({np.int64(3): ["\ud83c", np.int8(1)]}, {"3": ["\ufffd", 1]}),
    (np.array([[1, 2], [3, 4]]), [[1, 2], [3, 4]]),
    (np.datetime64("2024-05-01T10:00", "ns"), "2024-05-01T10:00:00.000000000"),
    (np.datetime64("NaT", "s"), None),
]


@pytest.mark.parametrize("holder", [dict, Model, Struct, Dataclass])
@pytest.mark.parametrize(("value", "expected"), VALUES, ids=range(len(VALUES)))
def test_surrogates_and_numpy_values_are_delivered(holder, value, expected):
    data = holder(value=value)
    assert json.loads(Channel().publish("a", data).to_json())["data"] == {"value": expected}
    body = RawEvent("a", data).encode() if holder is dict else declaration_of(holder).encode(data)
    assert json.loads(body) == {"value": expected}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_request_body_may_have_a_bom_and_lone_surrogates(encoding):
    text = r'{"channel":"c","type":"a","data":"Zoë \ud83c\udf89 \\ud83c \uD83C"}'
    body = decoded(msgspec.json.Decoder(PublishBody), text.encode(encoding))
    assert body.data == "Zoë 🎉 \\ud83c \ufffd"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_request_body_in_utf_16_is_rejected_with_the_cause(encoding):
    body = '{"channel":"c","type":"a"}'.encode(encoding)
    with pytest.raises(BadInput, match="; send UTF-8"):
        decoded(msgspec.json.Decoder(PublishBody), body)


def test_a_request_body_in_a_legacy_encoding_is_rejected_with_the_cause():
    with pytest.raises(BadInput, match="not valid utf-8 at byte 3; send UTF-8"):
        decoded(msgspec.json.Decoder(), '"Zoë"'.encode("cp1252"))


SCALARS = [
    (dt.datetime, (2024, 3, 1, 12, 30, 5, 7, dt.UTC)),
    (dt.datetime, (2024, 3, 1)),
    (dt.date, (2024, 3, 1)),
    (dt.time, (12, 30, 5, 7)),
    (dt.timedelta, (-3, 5, 7)),
    (Decimal, ("1.50",)),
    (UUID, ("12345678123456781234567812345678",)),
    (str, ("Zoë",)),
    (int, (7,)),
]


@pytest.mark.parametrize(("base", "arguments"), SCALARS)
def test_a_subclass_encodes_as_its_base(base, arguments):
    overrides = dict.fromkeys(["__str__", "__repr__", "isoformat"], lambda *_: "other text")
    value, plain = type("Custom", (base,), overrides)(*arguments), base(*arguments)
    assert dump_json([value, {value: 1}]) == dump_json([plain, {plain: 1}])


def test_an_envelope_accepts_subclasses():
    def encode_with(text, time):
        now = time(2024, 3, 1, tzinfo=dt.UTC)
        headers = {text("a"): text("b")}
        return codec.encode(Envelope(text("1"), text("t"), now, now, None, headers=headers), b"1")

    subclasses = (type("Custom", (base,), {}) for base in (str, dt.datetime))
    assert encode_with(*subclasses) == encode_with(str, dt.datetime)
