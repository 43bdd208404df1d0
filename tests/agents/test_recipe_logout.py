"""The manual's AG-UI page, as printed, after a logout."""

import pytest

from tests.runs.node_clients import run_client
from tests.support.manual import ROOT, fences


@pytest.mark.parametrize("rejection", [401, 403])
def test_the_page_retries_an_outage_but_not_a_rejected_login(rejection):
    listings = {fence.name: fence.text for fence in fences(ROOT / "docs/guides/adapters.md")}
    assert run_client("ag_ui_logout.mjs", listings["thread.js"], 503, rejection) == {"requests": 2}
