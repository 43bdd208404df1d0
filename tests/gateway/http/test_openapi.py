import json
import re

import pytest

from tidegate.channel.names import is_event_type
from tidegate.errors import InvalidEvent
from tidegate.gateway.http.openapi import document
from tidegate.gateway.names import is_channel_name
from tidegate.gateway.publish.publishing import checked_tags
from tidegate.gateway.wire.position import is_position


def references(value):
    if isinstance(value, dict):
        for key, inner in value.items():
            if key == "$ref":
                yield inner
            else:
                yield from references(inner)
    elif isinstance(value, list):
        for inner in value:
            yield from references(inner)


def operations():
    for path, item in document()["paths"].items():
        for method, operation in item.items():
            if method != "parameters":
                yield path, method, operation, item.get("parameters", [])


def test_document_is_fresh_json():
    first, second = document(server="/live"), document()
    assert json.loads(json.dumps(first)) == first
    assert first["openapi"].startswith("3.1.")
    assert first["servers"] == [{"url": "/live"}]
    first["paths"].clear()
    assert second["paths"]
    assert document()["paths"]


def test_schemas_match_references():
    whole = document()
    schemas = whole["components"]["schemas"]
    named = {reference.removeprefix("#/components/schemas/") for reference in references(whole)}
    assert named == set(schemas)


def test_operations_have_unique_ids_and_responses():
    names = [operation["operationId"] for _, _, operation, _ in operations()]
    assert len(names) == len(set(names))
    for _, _, operation, _ in operations():
        assert operation["summary"].endswith(".")
        assert "200" in operation["responses"]
        for answer in operation["responses"].values():
            assert answer["description"]
            assert answer["content"]


def test_path_parameters_are_declared():
    for path, _, operation, shared in operations():
        parameters = [*shared, *operation.get("parameters", [])]
        in_path = {parameter["name"] for parameter in parameters if parameter["in"] == "path"}
        assert in_path == set(re.findall(r"{(\w+)}", path))
        assert all(parameter["required"] for parameter in parameters if parameter["in"] == "path")


def test_patterns_match_the_validators():
    (channel,) = document()["paths"]["/v1/channels/{channel}"]["parameters"]
    pattern = channel["schema"]["pattern"]
    for name in ["a", "room:1", "x" * 200, "", "a b", "x" * 201, "é"]:
        assert bool(re.search(pattern, name)) is is_channel_name(name)
    get = document()["paths"]["/v1/channels/{channel}/history"]["get"]
    after = next(parameter for parameter in get["parameters"] if parameter["name"] == "after")
    for position in ["", "0" * 15 + "1", "x" * 15, "-" * 16]:
        assert bool(re.search(after["schema"]["pattern"], position)) is is_position(position)


def test_body_schema_matches_the_validators():
    schemas = document()["components"]["schemas"]
    publish = schemas["PublishBody"]["properties"]
    assert schemas["PublishBody"]["additionalProperties"] is False
    for name in ["a", "a.b", "open", "error", "stream_open", "", "a b", "x" * 129]:
        allowed = bool(re.search(publish["type"]["pattern"], name))
        assert (allowed and name not in publish["type"]["not"]["enum"]) is is_event_type(name)
    tags_schema = publish["tags"]["anyOf"][0]
    key = tags_schema["propertyNames"]["pattern"]
    value = tags_schema["additionalProperties"]["pattern"]
    for text in ["a", "a:b", "a,b", "a b", "", "x" * 128, "x" * 129, "\x85", "\x00", "é", "\u2028"]:
        for tags in ({text: "v"}, {"k": text}):
            ((k, v),) = tags.items()
            try:
                checked_tags(tags)
            except InvalidEvent:
                sound = False
            else:
                sound = True
            assert bool(re.search(key, k) and re.search(value, v)) is sound


@pytest.mark.parametrize(
    ("name", "required"),
    [
        ("PublishBody", ["type"]),
        ("PublishOutcome", ["channel"]),
        ("WireEvent", ["id", "v", "type", "channel", "epoch", "prev", "data", "_meta"]),
    ],
)
def test_schemas_list_required_fields(name, required):
    assert document()["components"]["schemas"][name]["required"] == required
