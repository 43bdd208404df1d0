"""What the API reference leaves out, and which classes it allows users to subclass.

A hidden name may change in any release. Prefer an underscore to an entry here, unless other
modules, asyncio or Django call the member.
"""

# The members of a class, and the optional arguments of a class or a method.
INTERNAL_MEMBERS = {
    "ChannelEvent": "claim_report known_size",
    "ChannelNames": "from_sorted",
    "ChannelSubscription": """
        allow_bursts arm caps disarm encode evict fork idle on_ready put_back set_caps share take
    """,
    "ChannelView": "ask wants_load",
    "Checkpoint": "completed intermediate",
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
    "PostgresBroker": "limit_connections open_stage plan_sleep sleep sweep wake",
    "RedisBroker": "combines_publishes",
    "Runs": "stream_following",
    "Runs.start": "rules",
    "ServerSettings": "is_guarded on_loopback",
    "Session": """
        add_run can_make_room deliveries end expect_drops idle_for load_snapshot note_reuse touch
    """,
    "SessionView": "ask wants_load",
    "SharedSqliteBroker": """
        measure_age plan_sleep pollers read_all_checkpoints restart_history sleep wake
    """,
    "SqliteBroker": "writable",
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
# Mostly internal classes, and their only public members. `__init__` is the constructor.
PUBLIC_MEMBERS = {
    "tidegate._internal.health.Health": "faults readings",
    "tidegate.channel.budget.MemoryBudget": "max_bytes used_bytes",
    "tidegate.client.cursor.Cursor": "text epoch number",
    "tidegate.django.gateway.Gateway": "runs",
    "tidegate.events.dlq_admin.DeadLetterQueue": "enabled list show requeue purge",
    "tidegate.events.inspector.Inspector": """
        health has_transactional_route has_subscribable_transport explain
    """,
    "tidegate.events.inspector.StreamInspector": "enabled streams",
    "tidegate.events.outbox.admin.OutboxAdmin": "status records trace requeue forget purge replay",
    "tidegate.events.outbox.transport.OutboxTransport": "__init__ admin readings",
    "tidegate.events.publish.router.Router": "routes resolve",
    "tidegate.events.transports.jetstream.transport.JetStreamTransport": "__init__",
    "tidegate.events.transports.live.LiveTransport": "__init__",
    "tidegate.events.transports.redis_stream.transport.RedisStreamTransport": "__init__",
    "tidegate.events.transports.relay_target.RelayTarget": "has_channels",
    "tidegate.gateway.access.access.Access": "",
    "tidegate.gateway.cluster.coordinator.Coordinator": "nodes streams channels",
    "tidegate.gateway.hosting.hosted.HostedGateway": "sync",
    "tidegate.gateway.hosting.hosted.SyncGateway": "",
    "tidegate.gateway.streams.listings.StreamInspector": "",
    "tidegate.gateway.streams.registry.OpenStream": "",
    "tidegate.gateway.streams.source.StreamSubscription": "",
    "tidegate.runs.runs.HasScope": "scope",
    "tidegate.runs.sync.SyncRun": "stop stream",
    "tidegate.runs.sync.SyncRuns": "start get stop discard",
    "tidegate.server.dashboard.Dashboard": "__init__ run",
    "tidegate.stream.admission.AdmissionSlot": "",
    "tidegate.stream.deliveries.Histogram": "bounds counts sum",
    "tidegate.stream.gunicorn.GunicornWorker": "",
}
# The classes whose entries say that users may subclass them.
SUBCLASSABLE = {
    "Broker",
    "BrokerFaults",
    "ChangeLog",
    "Channel",
    "CheckpointStore",
    "Controller",
    "DetachProtocol",
    "JetStreamTransport",
    "MemoryTransport",
    "MetricsRecorder",
    "Middleware",
    "PostgresBroker",
    "PresenceStore",
    "RedisBroker",
    "RelayTarget",
    "Retry",
    "RevocationStore",
    "SharedRevocationStore",
    "StreamSource",
    "StreamTransport",
    "Transport",
    "TransportSubscription",
    "TxTransport",
}
