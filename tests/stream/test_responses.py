import json

import pytest
from starlette.exceptions import HTTPException

from tidegate.stream.responses import json_errors


@pytest.mark.parametrize(
    ("status", "code"),
    [(404, "not_found"), (405, "method_not_allowed"), (418, "im_a_teapot"), (499, "http_499")],
)
async def test_http_errors_become_json(status, code):
    handler = json_errors()[HTTPException]
    answer = await handler(None, HTTPException(status, "odd", {"allow": "GET"}))
    assert answer.status_code == status
    assert answer.headers["allow"] == "GET"
    assert json.loads(answer.body)["code"] == code


async def test_internal_error_hides_its_cause():
    answer = await json_errors()[Exception](None, ValueError("secret"))
    assert answer.status_code == 500
    assert json.loads(answer.body)["code"] == "internal"
    assert b"secret" not in answer.body
