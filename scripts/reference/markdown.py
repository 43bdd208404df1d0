"""Format tables and docstrings as Markdown."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


def format_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [columns, ["---"] * len(columns), *rows]
    escaped = ([cell.replace("|", r"\|") for cell in line] for line in lines)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in escaped)


def unwrap(text: str) -> str:
    """Turn the lines of a docstring into one line of Markdown."""
    return " ".join(text.replace("``", "`").split())


def format_names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)
