"""Importing this raises `MissingExtra`, with the framework's extra, if `Live` lacks a package."""

import sys

from tidegate._internal.extras import is_installed, require_modules


def _choose_extra() -> str:
    frameworks = ("fastapi", "flask", "litestar")
    imported = [name for name in frameworks if sys.modules.get(name)]
    return next(iter(imported or filter(is_installed, frameworks)), "live")


require_modules(_choose_extra(), "sqlalchemy", "greenlet", "starlette")
