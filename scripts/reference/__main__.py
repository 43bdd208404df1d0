"""Write the API reference, and the tables of settings, commands, errors, metrics and routes.

A page marks each generated part, so that the rest stays hand-written and GitHub shows all of it:

    <!-- generated: settings server -->
    <!-- end of generated text -->

The marker's first word selects a function in `GENERATORS`, and the other words are its arguments.
The pages in docs/api/ are generated whole, one for each module in docs/reference/api.md.

`make reference` rewrites the pages. With `--check`, as in `make check`, it fails if a page is
outdated, missing or left over. Both fail if a public signature names a type that has no entry.
"""

import argparse
import re
import sys
from pathlib import Path
lazy from collections.abc import Callable

from scripts.reference.api import Reference, list_public_modules
from scripts.reference.commands import describe_commands
from scripts.reference.errors import describe_exceptions, describe_http_errors
from scripts.reference.metrics import describe_metrics
from scripts.reference.routes import describe_event_routes, describe_gateway_routes
from scripts.reference.settings import (
    describe_django_settings,
    describe_live_arguments,
    describe_settings,
)

ROOT = Path(__file__).parents[2]
GENERATED_PART = re.compile(
    r"^<!-- generated: ([^>]*) -->\n.*?^<!-- end of generated text -->$", re.MULTILINE | re.DOTALL
)
GENERATORS: dict[str, Callable[..., str]] = {
    "settings": describe_settings,
    "django-settings": describe_django_settings,
    "live-arguments": describe_live_arguments,
    "exceptions": describe_exceptions,
    "http-errors": describe_http_errors,
    "commands": describe_commands,
    "metrics": describe_metrics,
    "gateway-routes": describe_gateway_routes,
    "event-routes": describe_event_routes,
}


def mark_generated(marker: str, text: str) -> str:
    return f"<!-- generated: {marker} -->\n\n{text}\n\n<!-- end of generated text -->"


def generate_part(match: re.Match[str]) -> str:
    name, *arguments = match[1].split()
    return mark_generated(match[1], GENERATORS[name](*arguments))


def generate_pages(root: Path) -> dict[Path, str | None]:
    """Return the text that each page should have, or None if the page should not exist."""
    api_folder = root / "docs/api"
    pages: dict[Path, str | None] = {}
    for page in sorted(root.glob("docs/**/*.md")):
        if page.parent == api_folder:
            pages[page] = None
        else:
            pages[page] = GENERATED_PART.sub(generate_part, page.read_text("utf-8"))
    modules = list_public_modules(root / "docs/reference/api.md")
    reference = Reference(root / "src", modules)
    if gaps := reference.find_gaps():
        sys.exit("\n".join(gaps))
    for module in modules:
        marker = f"from the docstrings of {module}, by `make reference`"
        text = mark_generated(marker, reference.describe_module(module))
        pages[api_folder / f"{module}.md"] = f"{text}\n"
    return pages


def update_pages(root: Path, *, check: bool) -> None:
    problems = []
    for page, current in generate_pages(root).items():
        stored = page.read_text("utf-8") if page.exists() else None
        if current == stored:
            continue
        name = page.relative_to(root).as_posix()
        if not check:
            write_page(page, current)
        elif stored is None:
            problems.append(f"{name} is missing.")
        elif current is None:
            problems.append(f"{name} belongs to no public module.")
        else:
            problems.append(f"{name} differs from the source.")
    if problems:
        sys.exit("\n".join([*problems, "Run `make reference`."]))


def write_page(page: Path, text: str | None) -> None:
    if text is None:
        page.unlink()
    else:
        page.parent.mkdir(exist_ok=True)
        page.write_text(text, "utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description="Write the manual's generated pages and tables.")
    parser.add_argument("--check", action="store_true", help="only report outdated pages")
    update_pages(ROOT, check=parser.parse_args().check)


if __name__ == "__main__":
    main()
