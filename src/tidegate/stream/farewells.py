"""Temporary aliases."""
# ruff: noqa
from tidegate.stream.frames import retry_bytes as come_back, revoked_bytes as revoked, token_expired_bytes as token_expired
