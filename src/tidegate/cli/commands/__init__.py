"""One module per command of ``tidegate``."""
