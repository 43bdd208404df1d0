"""The types that need an entry in the API reference, although no `__all__` lists them.

`make reference` fails if a public signature names a type without an entry. Then add the type here,
under the page on which users meet it. An entry does not make the type's module public.
"""

from typing import NamedTuple


class Unexported(NamedTuple):
    """A class or a type alias.

    Attributes:
        path: its definition, relative to the package.
        members: the methods and attributes that users need. A struct's fields are always shown.
        import_from: the module from which users import it, which makes that import public. Without
            one, the entry says that users do not import the type.
    """

    path: str
    members: str = ""
    import_from: str | None = None


TRANSPORTS = "tidegate.events.transports"  # it imports the transports with extras on first use

UNEXPORTED_TYPES = {
    "tidegate": [
        Unexported("gateway.hosting.hosted.HostedGateway", "sync"),
        Unexported("gateway.hosting.hosted.SyncGateway"),
        Unexported("live.options.MaxStreams"),
        Unexported("config.namespace.Recovery"),
        Unexported("config.namespace.SlowPolicy"),
        Unexported("config.namespace.SnapshotProvider"),
    ],
    "tidegate.channel": [
        Unexported("channel.budget.MemoryBudget", "max_bytes used_bytes"),
    ],
    "tidegate.client": [
        Unexported("client.cursor.Cursor", "text epoch number"),
        Unexported("client.state.EndReason"),
        Unexported("client.state.Phase"),
        Unexported("client.channel_view.Snapshot"),
        Unexported("client.state.StateCallback"),
    ],
    "tidegate.config": [
        Unexported("config.events.TransportsConfig"),
        Unexported("config.events.MemoryTransportConfig"),
        Unexported("config.events.OutboxTransportConfig"),
        Unexported("config.events.RedisStreamTransportConfig"),
        Unexported("config.events.JetStreamTransportConfig"),
        Unexported("config.events.LiveTransportConfig"),
        Unexported("config.events.InboxConfig"),
        Unexported("config.events.MiddlewareConfig"),
        Unexported("config.events.DatabaseConfig"),
        Unexported("config.events.RedisConfig"),
        Unexported("config.events.NatsConfig"),
        Unexported("config.events.FullPolicy"),
    ],
    "tidegate.django": [
        Unexported("django.api.Gateway", "runs"),
    ],
    "tidegate.events": [
        Unexported("events.dlq_admin.DeadLetterQueue", "enabled list show requeue purge"),
        Unexported(
            "events.inspector.Inspector",
            "health has_transactional_route has_subscribable_transport explain",
        ),
        Unexported("events.inspector.StreamInspector", "enabled streams"),
        Unexported("events.consume.handlers.Handler"),
        Unexported("events.model.correlation._App"),
    ],
    "tidegate.events.middleware": [
        Unexported("events.middleware.metrics.Outcome"),
    ],
    TRANSPORTS: [
        Unexported("events.transports.jetstream.transport.JetStreamTransport", "", TRANSPORTS),
        Unexported("events.transports.live.LiveTransport", "", TRANSPORTS),
        Unexported("events.transports.redis_stream.transport.RedisStreamTransport", "", TRANSPORTS),
        Unexported("events.outbox.transport.OutboxTransport", "admin readings", TRANSPORTS),
        Unexported(
            "events.outbox.admin.OutboxAdmin", "status records trace requeue forget purge replay"
        ),
        Unexported("events.outbox.admin.OutboxStatus"),
        Unexported("events.outbox.admin.RelayInfo"),
        Unexported("events.outbox.handlers.admin.HandlerInfo"),
        Unexported("events.outbox.admin.OutboxRecord"),
        Unexported("events.outbox.trace.TraceEntry"),
        Unexported("events.publish.router.Router", "routes resolve"),
        Unexported("events.publish.router.ResolvedRoute"),
        Unexported("events.transports.base.OnRetry"),
    ],
    "tidegate.gateway": [
        Unexported("gateway.streams.source.StreamSubscription"),
        Unexported("_internal.health.Health", "faults readings"),
        Unexported("_internal.health.Fault"),
        Unexported("gateway.cluster.coordinator.Coordinator", "nodes streams channels"),
        Unexported("gateway.streams.listings.ChannelList"),
        Unexported("gateway.streams.listings.ChannelState"),
        Unexported("gateway.streams.listings.StreamList"),
        Unexported("gateway.streams.listings.StreamState"),
        Unexported("gateway.streams.registry.OpenStream"),
        Unexported("gateway.access.access.Access"),
        Unexported("gateway.streams.listings.StreamInspector"),
        Unexported("gateway.access.access.Authorize"),
        Unexported("gateway.cluster.presence.Callback"),
        Unexported("gateway.access.grant.Right"),
    ],
    "tidegate.gateway.brokers": [
        Unexported("checkpoints.ChannelNames", import_from="tidegate.checkpoints"),
    ],
    "tidegate.gateway.brokers.sqlite": [
        Unexported("gateway.brokers.sqlite.schema.Synchronous"),
    ],
    "tidegate.gateway.cluster": [
        Unexported("gateway.cluster.base.Membership", import_from="tidegate.gateway.cluster.base"),
    ],
    "tidegate.metrics": [
        Unexported("stream.deliveries.Histogram", "bounds counts sum"),
    ],
    "tidegate.runs": [
        Unexported("runs.sync.SyncRun", "stop stream"),
        Unexported("runs.sync.SyncRuns", "start get stop discard"),
        Unexported("runs.producer.Merge"),
        Unexported("runs.producer.OnEnd"),
        Unexported("runs.blocking.SyncOnEnd"),
        Unexported("integrations.common.Save"),
        Unexported("integrations.common.AnyRequest"),
        Unexported("runs.runs._HasScope"),
    ],
    "tidegate.sessions": [
        Unexported("sessions.routes.Authorize"),
        Unexported("sessions.registry.SessionDiagnosticCallback"),
        Unexported("sessions.routes.StreamArguments"),
    ],
    "tidegate.stream": [
        Unexported("stream.admission.AdmissionSlot"),
        Unexported("sse.raw.Format"),
        Unexported("stream.responses.RefusalForm"),
        Unexported("channel.frames.StreamErrorKind"),
    ],
    "tidegate.testing": [
        Unexported("capture.frames.LiveEvent"),
    ],
}
