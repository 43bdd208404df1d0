"""Reading input and publishing it, for ``tidegate publish`` and ``tidegate pipe``."""
