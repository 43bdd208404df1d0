"""A new internal member of a public class takes an underscore, instead of being hidden."""

import ast
from pathlib import Path

CONF = Path(__file__).parent.parent / "docs/conf.py"

# These were released without an underscore. Add nothing here.
RELEASED = {
    "ChannelEvent": "claim_report",
    "ChannelSubscription": "arm fork put_back set_caps",
    "DetachProtocol": """
        begun completed connection_lost connection_made data_received end_with flush head_came
        hold is_patient leave on_headers_complete on_message_begin on_message_complete
        on_response_complete parser pause_writing reset send_400_response takes_offer wait_no_longer
    """,
    "EventStream": "open_now write_to",
    "Gateway": "appender stream_now subscription_of",
    "Session": "add_run can_make_room end expect_drops load_snapshot note_reuse",
}


def qualify(members):
    return {f"{owner}.{name}" for owner, names in members.items() for name in names.split()}


def test_the_api_reference_hides_only_released_members():
    # Importing the file would need Sphinx, which has its own environment.
    (hidden,) = [
        ast.literal_eval(node.value)
        for node in ast.parse(CONF.read_text(encoding="utf-8")).body
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "INTERNAL_MEMBERS"
    ]
    assert qualify(hidden) - qualify(RELEASED) == set(), "start these names with an underscore"
