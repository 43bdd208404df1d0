"""Sphinx configuration for `make docs`.

The source directory is the repository's root, so links that leave docs/ are checked too.
"""

import ast
import inspect
import re
import shlex
from importlib import import_module
from pathlib import Path
from types import ModuleType

from msgspec import StructMeta
from sphinx.application import Sphinx

DOCS = Path(__file__).parent
NAVIGATION = {
    "Get started": """
        "Overview </README>" start/install start/demo start/fastapi start/django start/flask
        start/quickstart how-it-works choosing
    """,
    "Live updates": """
        guides/watching guides/live-pages guides/browser-client guides/production guides/wsgi
        guides/queries guides/tenants
        "FastAPI example </examples/fastapi_orders/README>"
        "Django example </examples/django_orders/README>"
    """,
    "LLM answers": "guides/runs guides/ai-sdk guides/adapters",
    "Event bus": "guides/events guides/outbox guides/consumers guides/vef",
    "More guides": """
        guides/access guides/presence guides/testing guides/raw-streams
        guides/django-streams guides/flask-celery guides/other-languages
    """,
    "Operations": """
        operations/deploy operations/brokers operations/history operations/postgres
        operations/cluster operations/nats operations/databases operations/sqlite
        operations/metrics operations/dashboard operations/doctor upgrading
    """,
    "Reference": """
        reference/guarantees reference/footprint
        reference/live reference/config reference/events-config reference/cli
        reference/gateway reference/channel reference/sessions reference/client reference/errors
        reference/detach reference/api /CHANGELOG
    """,
    "Internals": "architecture benchmarks /bench/streams/README /CONTRIBUTING",
}

project = html_title = "Tidegate"
root_doc = "docs/index"
include_patterns = ["*.md", "docs/**", "examples/*/README.md", "bench/streams/README.md"]
exclude_patterns = [".*", "build", "mutants", "**/node_modules"]
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]

smartquotes = False
myst_heading_anchors = 6
suppress_warnings = [
    "misc.highlighting_failure",  # excerpts need not be valid syntax
    "ref.python",  # an annotation such as Run matches classes in two modules
]

default_role = "literal"  # docstrings put code in single backticks
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True
napoleon_use_ivar = True
python_maximum_signature_line_length = 88
toc_object_entries_show_parents = "hide"

html_theme = "furo"
pygments_style = "default"  # unlike that of the theme, it colors diffs
html_show_copyright = False
html_copy_source = False


def run_typing_imports(module: ModuleType) -> None:
    """Run `if TYPE_CHECKING:`, so autodoc finds lazy exports and the types of struct fields."""
    for node in ast.parse(inspect.getsource(module)).body:
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
            exec(ast.unparse(node.body), vars(module))  # noqa: S102


def write_api_pages() -> None:
    """Write docs/api/, with a page for each import path in the table of reference/api.md."""
    table = (DOCS / "reference/api.md").read_text("utf-8")
    (DOCS / "api").mkdir(exist_ok=True)
    documented: dict[tuple[str, int], str] = {}
    for path in re.findall(r"^\| `(tidegate[\w.]*)`", table, re.MULTILINE):
        module = import_module(path)
        run_typing_imports(module)
        members, values, links = [], [], []
        for name in module.__all__:
            value = getattr(module, name)
            if isinstance(value, StructMeta):
                run_typing_imports(import_module(value.__module__))
            # A name that several modules export is documented under the first.
            first = documented.setdefault((name, id(value)), path)
            if first != path:
                links.append(f":py:obj:`~{first}.{name}`")
            elif inspect.isclass(value) or inspect.isroutine(value):
                members.append(name)
            else:
                values.append(name)  # automodule would skip most constants and type aliases
        page = f"{path}\n{'=' * len(path)}\n\n"
        if links:
            page += f"Also exports {', '.join(links)}.\n\n"
        page += f".. automodule:: {path}\n"
        if members:
            page += (
                f"   :members: {', '.join(members)}\n   :undoc-members:\n   :show-inheritance:\n"
            )
        page += "".join(f"\n.. py:data:: {name}\n" for name in values)
        (DOCS / f"api/{path}.rst").write_text(page, "utf-8")


def add_navigation(_app: Sphinx, name: str, source: list[str]) -> None:
    """Append the toctrees at build time, because GitHub would show them as code."""
    if name == root_doc:
        for caption, pages in NAVIGATION.items():
            entries = "\n".join(shlex.split(pages))
            source[0] += f"\n```{{toctree}}\n:caption: {caption}\n:hidden:\n{entries}\n```\n"
    elif name == "docs/reference/api":
        source[0] += "\n```{toctree}\n:glob:\n:hidden:\n../api/*\n```\n"
        source[0] = re.sub(r"(?m)^\| (`(tidegate[\w.]*)`)", r"| [\1](../api/\2.rst)", source[0])


def setup(app: Sphinx) -> None:
    write_api_pages()
    app.connect("source-read", add_navigation)
