"""Authentication and authorization."""

from __future__ import annotations

from tidegate.gateway.access.grant import EVERYTHING, Grant, Right

__all__ = ["EVERYTHING", "Grant", "Right"]
