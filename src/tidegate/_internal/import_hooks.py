"""Calls a function when the application imports a library, without importing that library.

A lazy import, or an import inside a function, can load a library in the middle of a call that
Tidegate must observe. A look at ``sys.modules`` before that call would miss it.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType


class ImportHook:
    """An entry of ``sys.meta_path`` that leaves finding and loading to the entries behind it.

    Args:
        modules: the full names of the modules to wait for.
        on_load: receives a module's name after its code has run, and before its import returns.
    """

    def __init__(self, modules: Collection[str], on_load: Callable[[str], None]) -> None:
        self._modules = modules
        self._on_load = on_load

    def install(self) -> None:
        """Start waiting, unless all modules are loaded. Calls must not overlap. Idempotent."""
        if self not in sys.meta_path and any(name not in sys.modules for name in self._modules):
            sys.meta_path.insert(0, self)

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """See `importlib.abc.MetaPathFinder`."""
        if name not in self._modules:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                loader: Any = _NotifyingLoader(spec, self._on_load)
                spec.loader = loader
                return spec
        return None


class _NotifyingLoader:
    """Stands in for a module's loader until the module's code starts to run."""

    def __init__(self, spec: ModuleSpec, on_load: Callable[[str], None]) -> None:
        self._spec = spec
        self._loader: Any = spec.loader
        self._on_load = on_load

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        current: object = self._spec.loader
        if current is self:  # another hook may have wrapped this one
            self._spec.loader = module.__loader__ = self._loader
        self._loader.exec_module(module)
        self._on_load(self._spec.name)
