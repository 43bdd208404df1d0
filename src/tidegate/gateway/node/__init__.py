"""A gateway node: its channels, their caches, and the checks that find lost events."""

from tidegate.gateway.node.node import STANDING_BY, Node

__all__ = ["STANDING_BY", "Node"]
