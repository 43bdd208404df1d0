"""Adapters for other clients and frameworks. Import the module that you need."""

from typing import TYPE_CHECKING, Final

from tidegate._internal.extras import build_lazy_getattr, require_modules

require_modules("server", "starlette")

if TYPE_CHECKING:
    from tidegate.integrations.common import AnyRequest, Save

__all__ = ["AnyRequest", "Save"]

_MODULES: Final = dict.fromkeys(__all__, "tidegate.integrations.common")

# Type checkers would accept any name from a module with `__getattr__`.
if not TYPE_CHECKING:
    __getattr__ = build_lazy_getattr(__name__, _MODULES)
