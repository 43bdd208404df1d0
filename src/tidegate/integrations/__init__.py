"""Adapters for other clients and frameworks. Import the module that you need."""

from tidegate._internal.extras import require_modules

require_modules("server", "starlette")
