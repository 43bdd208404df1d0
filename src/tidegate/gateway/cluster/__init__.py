"""State shared between nodes: the node registry, control messages, revocations and presence."""

from tidegate.gateway.cluster.base import (
    ClusterStores,
    Controller,
    Member,
    Membership,
    NodeInfo,
    PresencePage,
    PresenceStore,
    Revocation,
    RevocationStore,
    SharedRevocationStore,
)

__all__ = [
    "ClusterStores",
    "Controller",
    "Member",
    "Membership",
    "NodeInfo",
    "PresencePage",
    "PresenceStore",
    "Revocation",
    "RevocationStore",
    "SharedRevocationStore",
]
