"""Convert a docstring to Markdown.

Docstrings have Google-style sections, and reStructuredText's double backticks and ``::`` examples.
"""

import re
import textwrap
from collections.abc import Callable

# Returns a name as Markdown code, with a link if the reference has that name.
LinkName = Callable[[str], str]

SECTION_TITLES = {
    "Args": "Arguments",
    "Attributes": "Attributes",
    "Raises": "Raises",
    "Returns": "Returns",
    "Yields": "Yields",
}
INDENTED_LINES = r"(?:\n*^    .*)+"
BLOCK = re.compile(
    rf"^(?P<section>{'|'.join(SECTION_TITLES)}):\n(?P<entries>{INDENTED_LINES})"
    rf"|::?\n\n(?P<example>{INDENTED_LINES})",
    re.MULTILINE,
)
INLINE = re.compile(
    r"``(?P<code>.+?)``"
    r"|`(?P<name>[^`]+)`"
    r"|(?<![\w*])(?P<stars>\*\*?)(?P<emphasized>[A-Za-z`][^*]*?(?<=\S))(?P=stars)(?![\w*])"
    r"|(?P<special>[\\<*~$]|\b_+|\](?=[(:]))",
    re.DOTALL,
)


def convert_prose(text: str, link_name: LinkName) -> str:
    """Keep code and emphasis, and escape the characters that Markdown would hide or misread."""

    def convert(match: re.Match[str]) -> str:
        if match["code"]:
            return f"`{match['code']}`"
        if match["name"]:
            return link_name(match["name"])
        if match["stars"]:
            return match["stars"] + convert_prose(match["emphasized"], link_name) + match["stars"]
        return "".join(f"\\{character}" for character in match["special"])

    return INLINE.sub(convert, text)


def format_entry(label: str, description: str) -> str:
    """Format an item of a list, such as an argument. Its description is already Markdown."""
    if not description:
        return f"- {label}"
    return f"- {label}: {textwrap.indent(description, '  ').lstrip()}"


def convert_section(section: str, body: str, link_name: LinkName) -> str:
    title = f"**{SECTION_TITLES[section]}**"
    if section in {"Returns", "Yields"}:
        return f"{title}\n\n{convert_prose(body, link_name)}"
    items = []
    for entry in re.split(r"\n+(?=\S)", body):
        names, colon, description = entry.partition(":")
        if not colon:
            raise ValueError(
                f'An entry under "{section}:" must start with "name:", unlike {entry!r}.'
            )
        first_line, _, rest = description.partition("\n")
        description = f"{first_line}\n{textwrap.dedent(rest)}".strip()
        label = ", ".join(link_name(name.strip()) for name in names.split(","))
        items.append(format_entry(label, convert_prose(description, link_name)))
    return "\n".join([title, "", *items])


def list_section(docstring: str, section: str) -> list[str]:
    """Return the names that a section, such as "Args", describes."""
    names = []
    for block in BLOCK.finditer(docstring):
        if block["section"] == section:
            for label in re.findall(r"(?m)^    (\S[^:]*):", block["entries"]):
                names += [name.strip() for name in label.split(",")]
    return names


def filter_sections(docstring: str, is_shown: Callable[[str, str], bool]) -> str:
    """Keep the items for which `is_shown(section, name)` is true, and drop empty sections."""

    def filter_block(block: re.Match[str]) -> str:
        section = block["section"]
        if section not in {"Args", "Attributes", "Raises"}:
            return block[0]
        items = re.split(r"\n+(?=    \S)", block["entries"])
        shown = [item for item in items if is_shown(section, item.partition(":")[0].strip())]
        return "\n".join([f"{section}:", *shown]) if shown else ""

    return re.sub(r"\n{3,}", "\n\n", BLOCK.sub(filter_block, docstring))


def convert_docstring(docstring: str, link_name: LinkName) -> str:
    parts = []
    position = 0
    for block in BLOCK.finditer(docstring):
        prose = docstring[position : block.start()]
        position = block.end()
        if block["section"]:
            converted = convert_section(
                block["section"], textwrap.dedent(block["entries"]), link_name
            )
        else:
            if prose and not prose.endswith("\n"):
                prose += ":"  # a lone "::" stands for nothing
            converted = f"```py\n{textwrap.dedent(block['example'])}\n```"
        parts += [convert_prose(prose.strip(), link_name), converted]
    parts.append(convert_prose(docstring[position:].strip(), link_name))
    return "\n\n".join(filter(None, parts))
