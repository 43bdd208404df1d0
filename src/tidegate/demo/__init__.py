"""The order service behind ``tidegate demo``. Not a public API."""
