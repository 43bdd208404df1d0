"""Write the manual's tables of settings, commands, errors, metrics and routes from the source.

A page marks each generated part, so that the rest stays hand-written and GitHub shows all of it:

    <!-- generated: settings server -->
    <!-- end of generated text -->

The marker's first word selects a function in `GENERATORS`, and the other words are its arguments.
`make reference` rewrites the pages. With `--check`, as in `make check`, an outdated page fails.
"""

import argparse
import re
import sys
from collections.abc import Callable
from pathlib import Path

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


def generate_part(match: re.Match[str]) -> str:
    marker = match[1]
    name, *arguments = marker.split()
    text = GENERATORS[name](*arguments)
    return f"<!-- generated: {marker} -->\n\n{text}\n\n<!-- end of generated text -->"


def main() -> None:
    parser = argparse.ArgumentParser(description="Write the manual's generated tables.")
    parser.add_argument("--check", action="store_true", help="only report outdated pages")
    options = parser.parse_args()
    for page in sorted(ROOT.glob("docs/**/*.md")):
        stored = page.read_text("utf-8")
        current = GENERATED_PART.sub(generate_part, stored)
        if current == stored:
            continue
        if options.check:
            sys.exit(f"{page.relative_to(ROOT)} differs from the source. Run `make reference`.")
        page.write_text(current, "utf-8")


if __name__ == "__main__":
    main()
