"""The gateway's HTTP API."""

__all__: list[str] = []
