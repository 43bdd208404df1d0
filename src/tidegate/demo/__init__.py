"""The order service behind ``tidegate demo``. Not a public API."""

__all__: list[str] = []
