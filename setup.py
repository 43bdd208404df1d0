"""The one part in C. All else about the package is in pyproject.toml."""

import sys
import sysconfig

from setuptools import Extension, setup

# With the stable ABI of CPython 3.15, one wheel per platform serves all later versions.
# Free-threaded builds have another ABI, and use the Python fallback.
COMPILED = sys.platform == "linux" and not sysconfig.get_config_var("Py_GIL_DISABLED")

setup(
    ext_modules=[
        Extension(
            "tidegate.stream.engine._writes",
            sources=["src/tidegate/stream/engine/_writes.c"],
            define_macros=[("Py_LIMITED_API", "0x030F0000")],
            extra_compile_args=["-std=c23"],
            py_limited_api=True,
            # Where there is no C23 compiler, the same function in Python does.
            optional=True,
        )
    ]
    if COMPILED
    else [],
    options={"bdist_wheel": {"py_limited_api": "cp315"}} if COMPILED else {},
)
