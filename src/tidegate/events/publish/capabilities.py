"""The guarantees of a transport, which routing is based on."""

import msgspec


class Capabilities(msgspec.Struct, frozen=True, kw_only=True):
    """The guarantees and features of a transport.

    Attributes:
        durable: an accepted event survives the end of the process.
        transactional: it has ``publish_tx`` and takes part in the caller's transaction.
        ordered: the events of one key are first delivered in the order of their publishes.
        at_least_once: an event is delivered until it has been handled, perhaps twice.
        supports_groups: the subscriptions of one group share the events among them. Without it
            each subscription gets every event.
        publish_only: it cannot be subscribed to.
        relays: it stores events and forwards them to the other transports of their route; see
            `RelayTransport`.
    """

    durable: bool = False
    transactional: bool = False
    ordered: bool = False
    at_least_once: bool = False
    supports_groups: bool = False
    publish_only: bool = False
    relays: bool = False
