"""The names that the API reference leaves out, and that may therefore change in any release.

Prefer an underscore. Many of these cannot have one, because asyncio or Django calls them.
"""

# The members of a class, and the optional arguments of a class or a method.
INTERNAL_MEMBERS = {
    "ChannelEvent": "claim_report known_size",
    "ChannelSubscription": """
        allow_bursts arm caps disarm encode evict fork idle on_ready put_back set_caps share take
    """,
    "ChannelView": "ask wants_load",
    "Delivery": "receipt",
    "DetachProtocol": """
        app begun completed connection_lost connection_made data_received end_with flush head_came
        hold is_patient leave on_headers_complete on_message_begin on_message_complete
        on_response_complete parser pause_writing reset send_400_response takes_offer wait_no_longer
    """,
    "Drain": "add close_with_listener cut discard end",
    "EventStream": "media_type open_later open_now raw_headers status_code write_to",
    "EventStreamRenderer": "charset format media_type render",
    "Frame": "receipt",
    "Gateway": """
        appender encode open_streams publish_encoded revocations stream_now stream_options
        subscription_of
    """,
    "GatewayConfig": "http_options",
    "GatewayEvent": "of_control of_event",
    "GatewaySubscription": "open stream",
    "HandlerSubscription": "attach decode detach is_named settle unsettle",
    "ItemRefused": "args",
    "MemoryBroker": "combines_publishes",
    "MemoryTransport": "dispatchers put",
    "Namespace": "linked policy",
    "NatsBroker": "append read_checkpoints",
    "PostgresBroker": """
        append limit_connections open_stage plan_sleep read_checkpoints sleep sweep wake
    """,
    "RedisBroker": "append combines_publishes read_changes read_checkpoints",
    "Runs": "stream_following",
    "Runs.start": "rules",
    "ServerSettings": "has_channels is_guarded on_loopback",
    "Session": """
        add_run can_make_room deliveries end expect_drops idle_for load_snapshot note_reuse touch
    """,
    "SessionView": "ask wants_load",
    "SharedSqliteBroker": """
        measure_age plan_sleep pollers read_all_checkpoints read_checkpoints restart_history sleep
        wake
    """,
    "SqliteBroker": "append read_checkpoints writable",
    "WireSource": "drain open_wire",
}
# The exported classes whose instances only Tidegate creates.
INTERNAL_CONSTRUCTORS = {
    "ChannelEvent",
    "ChannelSubscription",
    "ClientStream",
    "Declaration",
    "Following",
    "GatewaySubscription",
    "HandlerSubscription",
    "Run",
    "Session",
    "SseStream",
    "SyncClientStream",
    "SyncFollowing",
}
INTERNAL_NAMES = {
    "tidegate.testing": """
        Appended At BadRelay FaultyBroker FaultySink FaultyStore LossyBroker ManualClock
        MessageFaults RecordingSink Resync SimulatedClock SimulatedLoop StoreFaults StreamWatch
        run_simulated
    """,
}
