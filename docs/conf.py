"""Sphinx configuration for `make docs`.

The source directory is the repository's root, so links that leave docs/ are checked too.
"""

import re
import shlex
from pathlib import Path

lazy from sphinx.application import Sphinx

# The pages that `make reference` writes, in the order of the table of import paths.
API_INDEX = (Path(__file__).parent / "reference/api.md").read_text("utf-8")
API_PAGES = re.findall(r"^\| \[`[\w.]+`\]\((\S+)\.md\)", API_INDEX, re.MULTILINE)
# The home page's groups in the sidebar, by caption.
NAVIGATION = {
    # The book comes first, in the reading order of index.md.
    "The book": """
        start/fastapi start/django start/flask how-it-works choosing start/install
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
        operations/databases operations/sqlite operations/moves operations/handler-changes
        operations/brokers operations/metrics guides/troubleshooting upgrading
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
    "docs/upgrading": "/CHANGELOG /ADVISORIES",
    "docs/reference/live": "watching live-blocks queries hosting connections footprint",
    "docs/reference/config": "events-config",
    "docs/reference/api": " ".join(API_PAGES),
    "docs/reference/gateway": "deployment client",
    "docs/benchmarks": "/bench/README /bench/streams/README",
    "docs/architecture": """
        /CONTRIBUTING /tests/README /SECURITY /js/src/client/README
        /src/tidegate/gateway/brokers/redis/README /src/tidegate/gateway/brokers/nats/README
        /src/tidegate/_internal/hooks /src/tidegate/_internal/private_names "README </README>"
    """,
}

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
extensions = ["myst_parser"]

smartquotes = False
myst_heading_anchors = 6
suppress_warnings = ["misc.highlighting_failure"]  # excerpts need not be valid syntax

html_theme = "furo"
pygments_style = "default"  # unlike that of the theme, it colors diffs
html_show_copyright = False
html_copy_source = False


def add_navigation(_app: Sphinx, name: str, source: list[str]) -> None:
    """Append the toctrees at build time, because GitHub would show them as code."""
    if name == root_doc:
        for caption, pages in NAVIGATION.items():
            entries = "\n".join(shlex.split(pages))
            source[0] += f"\n```{{toctree}}\n:caption: {caption}\n:hidden:\n{entries}\n```\n"
    elif name in SUBPAGES:
        entries = "\n".join(shlex.split(SUBPAGES[name]))
        source[0] += f"\n```{{toctree}}\n:hidden:\n{entries}\n```\n"


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_navigation)
