"""The released names that the API reference leaves out.

They were released without an underscore, so they keep working, but they are not meant for users.
tests/test_internal_members.py refuses new members.
"""

INTERNAL_MEMBERS = {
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
INTERNAL_NAMES = {
    "tidegate.testing": """
        Appended At BadRelay FaultyBroker FaultySink FaultyStore LossyBroker ManualClock
        MessageFaults RecordingSink Resync SimulatedClock SimulatedLoop StoreFaults StreamWatch
        run_simulated
    """,
}
