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
from sphinx.environment import BuildEnvironment
from sphinx.util.logging import getLogger

logger = getLogger(__name__)

DOCS = Path(__file__).parent
# The home page's groups in the sidebar, by caption.
NAVIGATION = {
    # The book comes first, in the reading order of index.md.
    "The book": """
        choosing how-it-works start/install start/fastapi start/django start/flask
        guides/watching guides/live-pages guides/browser-client
        guides/sessions guides/gateway guides/events guides/outbox
        guides/testing guides/production reference/guarantees
    """,
    "More guides": """
        start/demo guides/django-streams guides/queries guides/tenants
        guides/other-languages guides/raw-streams guides/access guides/presence
        guides/consumers guides/events-django guides/events-flask guides/vef
    """,
    "LLM answers": "guides/runs guides/views guides/models guides/ai-sdk guides/adapters",
    "Operations": """
        guides/wsgi operations/deploy guides/security
        operations/databases operations/sqlite operations/moves operations/brokers
        operations/metrics guides/troubleshooting upgrading
    """,
    "Reference": """
        reference/live reference/config reference/cli reference/errors reference/api
        reference/javascript reference/sessions reference/gateway reference/event-bus
        reference/runs reference/glossary reference/platforms
        alternatives origins benchmarks architecture
    """,
}
# The pages below another page. The sidebar shows them only when it is expanded.
SUBPAGES = {
    "docs/start/fastapi": '"Example: a shop </examples/fastapi_orders/README>"',
    "docs/start/django": '"Example: a shop </examples/django_orders/README>"',
    "docs/operations/brokers": "postgres redis nats history",
    "docs/operations/metrics": "dashboard",
    "docs/upgrading": "/CHANGELOG advisories",
    "docs/reference/live": "watching live-blocks queries hosting connections footprint",
    "docs/reference/config": "events-config",
    "docs/reference/gateway": "deployment client",
    "docs/benchmarks": "/bench/README /bench/streams/README",
    "docs/architecture": """
        /CONTRIBUTING /tests/README /SECURITY /js/src/client/README
        /src/tidegate/gateway/brokers/redis/README /src/tidegate/gateway/brokers/nats/README
        /src/tidegate/_internal/hooks /src/tidegate/_internal/private_names "README </README>"
    """,
}
# The API reference has a module's names in the order of `__all__`, but these come first.
FIRST_NAMES = ("Live", "broadcasts")

# These were released without an underscore, so they keep working. They are not meant for users,
# and the API reference leaves them out. tests/test_internal_members.py refuses new members.
INTERNAL_MEMBERS = {
    "ChannelEvent": "claim_report",
    "ChannelSubscription": "arm fork put_back set_caps",
    "DetachProtocol": """
        begun completed connection_lost connection_made data_received end_with flush head_came
        hold is_patient leave on_headers_complete on_message_begin on_message_complete
        on_response_complete parser pause_writing reset send_400_response takes_offer wait_no_longer
    """,
    "EventStream": "open_now write_to",
    "Gateway": "appender stream_now subscription_of",
    "Session": "add_run can_make_room end expect_drops load_snapshot note_reuse",
}
INTERNAL_NAMES = {
    "tidegate.testing": """
        Appended At BadRelay FaultyBroker FaultySink FaultyStore LossyBroker ManualClock
        MessageFaults RecordingSink Resync SimulatedClock SimulatedLoop StoreFaults StreamWatch
        run_simulated
    """,
}
METHOD_WRAPPERS = (classmethod, staticmethod, property)

project = html_title = "Tidegate"
root_doc = "docs/index"
include_patterns = [
    "*.md",
    "docs/**",
    "examples/*/README.md",
    "bench/**.md",
    "js/src/client/README.md",
    "src/**.md",
    "tests/README.md",
]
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


def list_public_modules() -> list[str]:
    """Return the import paths in the table of reference/api.md."""
    table = (DOCS / "reference/api.md").read_text("utf-8")
    return re.findall(r"^\| `(tidegate[\w.]*)`", table, re.MULTILINE)


def is_ours(cls: type) -> bool:
    return cls.__module__.partition(".")[0] == "tidegate"


def build_class_directive(name: str, cls: type) -> str:
    """Document a class with what it inherits from Tidegate, but not from other libraries."""
    foreign_bases = [base.__name__ for base in cls.__mro__ if not is_ours(base)]
    directive = "autoexception" if issubclass(cls, BaseException) else "autoclass"
    lines = [
        f".. {directive}:: {name}",
        "   :members:",
        "   :undoc-members:",
        "   :show-inheritance:",
        f"   :inherited-members: {', '.join(foreign_bases)}",  # the option names those to omit
    ]
    if name in INTERNAL_MEMBERS:
        lines.append(f"   :exclude-members: {', '.join(INTERNAL_MEMBERS[name].split())}")
    return "\n".join(lines)


def write_api_pages() -> None:
    """Write docs/api/, with a page for each public module."""
    (DOCS / "api").mkdir(exist_ok=True)
    documented: dict[tuple[str, int], str] = {}
    for path in list_public_modules():
        module = import_module(path)
        run_typing_imports(module)
        directives, links = [], []
        for name in sorted(module.__all__, key=lambda name: name not in FIRST_NAMES):
            if name in INTERNAL_NAMES.get(path, "").split():
                continue
            value = getattr(module, name)
            if isinstance(value, StructMeta):
                run_typing_imports(import_module(value.__module__))
            # A name that several modules export is documented under the first.
            first = documented.setdefault((name, id(value)), path)
            if first != path:
                links.append(f":py:obj:`~{first}.{name}`")
            elif inspect.isclass(value):
                directives.append(build_class_directive(name, value))
            elif inspect.isroutine(value):
                directives.append(f".. autofunction:: {name}")
            else:
                directives.append(f".. py:data:: {name}")  # a constant or a type alias
        parts = [f"{path}\n{'=' * len(path)}"]
        if links:
            parts.append(f"Also exports {', '.join(links)}.")
        parts += [f".. automodule:: {path}", *directives]
        (DOCS / f"api/{path}.rst").write_text("\n\n".join(parts) + "\n", "utf-8")


def list_methods(cls: type) -> set[str]:
    """Return the methods and properties without an underscore, including inherited ones."""
    names = set()
    for base in filter(is_ours, cls.__mro__):
        for name, member in vars(base).items():
            is_method = inspect.isfunction(member) or isinstance(member, METHOD_WRAPPERS)
            if is_method and not name.startswith("_"):
                names.add(name)
    return names


def check_api_reference(_app: Sphinx, env: BuildEnvironment) -> None:
    """Warn, which fails the build, if a public method is missing or an internal one is shown."""
    entries = env.domains.python_domain.objects
    for path in list_public_modules():
        module = import_module(path)
        for name in module.__all__:
            if f"{path}.{name}" not in entries:
                continue  # it is internal, or documented under another module
            if name in INTERNAL_NAMES.get(path, "").split():
                logger.warning("The API reference shows the internal %s.%s.", path, name)
            value = getattr(module, name)
            if not inspect.isclass(value) or entries[f"{path}.{name}"].aliased:
                continue
            internal = INTERNAL_MEMBERS.get(name, "").split()
            for method in sorted(list_methods(value)):
                entry = f"{path}.{name}.{method}"
                if method in internal and entry in entries:
                    logger.warning("The API reference shows the internal %s.", entry)
                elif method not in internal and entry not in entries:
                    logger.warning("The API reference lacks %s.", entry)


def add_navigation(_app: Sphinx, name: str, source: list[str]) -> None:
    """Append the toctrees at build time, because GitHub would show them as code."""
    if name == root_doc:
        for caption, pages in NAVIGATION.items():
            entries = "\n".join(shlex.split(pages))
            source[0] += f"\n```{{toctree}}\n:caption: {caption}\n:hidden:\n{entries}\n```\n"
    elif name in SUBPAGES:
        entries = "\n".join(shlex.split(SUBPAGES[name]))
        source[0] += f"\n```{{toctree}}\n:hidden:\n{entries}\n```\n"
    elif name == "docs/reference/api":
        entries = "\n".join(f"../api/{path}" for path in list_public_modules())
        source[0] += f"\n```{{toctree}}\n:hidden:\n{entries}\n```\n"
        source[0] = re.sub(r"(?m)^\| (`(tidegate[\w.]*)`)", r"| [\1](../api/\2.rst)", source[0])


def setup(app: Sphinx) -> None:
    write_api_pages()
    app.connect("source-read", add_navigation)
    app.connect("env-check-consistency", check_api_reference)
