"""Adapters for other clients and frameworks. Import the module that you need."""

__all__: list[str] = []
