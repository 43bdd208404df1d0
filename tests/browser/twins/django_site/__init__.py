"""The Django site. Running this package creates its tables."""
