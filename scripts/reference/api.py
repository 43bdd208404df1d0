"""The API reference: a page for each public module, from its signatures and docstrings.

griffe reads the source without importing it, so the pages do not depend on what is installed.
"""

import ast
import itertools
import re
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING
lazy from pathlib import Path

import griffe
from griffe import Alias, Attribute, Class, ExprCall, Function, Module, Object

from scripts.reference import signatures
from scripts.reference.annotations import NamedType, find_types, follow_alias
from scripts.reference.docstrings import (
    convert_docstring,
    filter_sections,
    format_entry,
    list_section,
)
from scripts.reference.internal import (
    INTERNAL_CONSTRUCTORS,
    INTERNAL_MEMBERS,
    PUBLIC_MEMBERS,
    SUBCLASSABLE,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

# A page has its module's names in the order of `__all__`, but these come first.
FIRST_NAMES = ("Live", "broadcasts")
# From its first mention of a file or folder, a package's docstring is a map for contributors.
SOURCE_FILE = re.compile(r"``\w+(\.py|/)``")
UNINFORMATIVE_BASES = {"abc.ABC", "typing.Generic"}


@dataclass
class Entry:
    """A name or a member that has a heading of its own."""

    module: str
    name: str
    definition: Object
    members: list[Entry] = field(default_factory=list)

    @property
    def hidden(self) -> list[str]:
        """The names of its internal members and arguments."""
        if self.definition.path in PUBLIC_MEMBERS:
            return []  # the class may have a namesake in INTERNAL_MEMBERS
        return INTERNAL_MEMBERS.get(self.name, "").split()

    @property
    def has_signature(self) -> bool:
        """False for a constructor that only Tidegate calls."""
        return self.name not in INTERNAL_CONSTRUCTORS and self.shows_member("__init__")

    @property
    def docstring(self) -> str:
        """The docstring, without the items about what the entry leaves out."""

        def is_shown(section: str, name: str) -> bool:
            if section == "Attributes":
                return self.shows_member(name)
            return self.has_signature and name not in self.hidden

        docstring = read_docstring(find_private_class(self.definition) or self.definition)
        return filter_sections(docstring, is_shown)

    def shows_member(self, name: str) -> bool:
        if self.definition.path in PUBLIC_MEMBERS:
            return name in PUBLIC_MEMBERS[self.definition.path].split()
        return name not in self.hidden

    @property
    def heading(self) -> str:
        # Anchors lack dots and capitals. Without a prefix, `ChannelStatistics` would share its
        # anchor with `Channel.statistics`, and `KEEP_SECONDS` with `keep_seconds`.
        if self.definition.is_class:
            return f"class `{self.name}`"
        if self.name.isupper():
            return f"constant `{self.name}`"
        return f"`{self.name}`"

    @property
    def anchor(self) -> str:
        """The anchor that both GitHub and MyST derive from the heading."""
        return re.sub(r"[^\w ]", "", self.heading).lower().replace(" ", "-")

    def link_from(self, module: str, label: str) -> str:
        page = "" if module == self.module else f"{self.module}.md"
        return f"[`{label}`]({page}#{self.anchor})"


def list_public_modules(index: Path) -> list[str]:
    """Return the import paths in the table of docs/reference/api.md."""
    return re.findall(r"^\| \[?`([\w.]+)`", index.read_text("utf-8"), re.MULTILINE)


def read_docstring(definition: Object) -> str:
    """Return the docstring. A method without one has that of the method that it overrides."""
    candidates = [definition]
    if isinstance(definition.parent, Class):
        bases = [base for base in definition.parent.mro() if definition.name in base.members]
        candidates += [follow_alias(base.members[definition.name]) for base in bases]
    return next((item.docstring.value for item in candidates if item.docstring), "")


def is_method(member: Object) -> bool:
    return member.is_function or "property" in member.labels


def find_private_class(definition: Object) -> Object | None:
    """Return the class of an instance such as `sync = _Sync()`, which has no entry of its own."""
    if isinstance(definition, Attribute) and isinstance(definition.value, ExprCall):
        called = str(definition.value.function)
        if called.startswith("_") and definition.parent is definition.module:
            return follow_alias(definition.module.members[called])
    return None


def list_optional_exports(module: Module) -> list[str]:
    """Return the names that a module exports with `from ... import Name as Name`.

    They need an extra. In `__all__`, they would make `import *` fail without that extra.
    """
    nodes = ast.walk(ast.parse(module.source))
    return [node.name for node in nodes if isinstance(node, ast.alias) and node.asname == node.name]


def select_closest(namesakes: list[Entry], module: str) -> list[Entry]:
    """Select the class on a module's own page, or else the only one that is public as a whole."""
    if local := [entry for entry in namesakes if entry.module == module]:
        return local
    others = [entry for entry in namesakes if entry.definition.path not in PUBLIC_MEMBERS]
    return others if len(others) == 1 else []


def format_signature(entry: Entry) -> str:
    definition = entry.definition
    name = entry.name.rpartition(".")[2]
    if not entry.has_signature:
        return ""
    if isinstance(definition, Class):
        return signatures.format_class(definition, name, entry.hidden)
    if isinstance(definition, Function):
        return signatures.format_function(definition, name, entry.hidden)
    if isinstance(definition, Attribute):
        return signatures.format_attribute(definition)
    raise TypeError(f"The API reference cannot describe {definition.path}.")


def describe_use(entry: Entry) -> str:
    """Say whether users may subclass a class, or only receive its instances."""
    if not isinstance(entry.definition, Class):
        return ""
    if entry.name in SUBCLASSABLE:
        return "You may subclass this class."
    is_protocol = any(str(base).startswith("Protocol") for base in entry.definition.bases)
    if entry.has_signature or is_protocol:
        return ""
    return "You do not create the instances of this class yourself."


class Reference:
    """The pages of a package's public modules, which link to each other."""

    def __init__(self, source: Path, modules: list[str]) -> None:
        package = griffe.load(modules[0], search_paths=[source], allow_inspection=False)
        self._collection = package.modules_collection
        self._exports = {module: dict(self._find_exports(module)) for module in modules}
        # The entries, by name and by the path of their definition.
        self._entries: dict[tuple[str, str], Entry] = {}
        for module, exports in self._exports.items():
            for name, definition in exports.items():
                # If several modules export a name, the closest package around its definition
                # documents it. If there is none, the first module does.
                key = (name, definition.path)
                is_around = definition.path.startswith(f"{module}.")
                earlier = self._entries.get(key)
                if earlier is None or (is_around and not earlier.module.startswith(f"{module}.")):
                    self._entries[key] = Entry(module, name, definition)
        for entry in self._entries.values():
            public = PUBLIC_MEMBERS.get(entry.definition.path, "").split()
            if unknown := [name for name in public if name not in entry.definition.all_members]:
                raise ValueError(f"{entry.definition.path} has no members named {unknown}.")
            for name, member in self._find_members(entry).items():
                if is_method(member):
                    entry.members.append(Entry(entry.module, f"{entry.name}.{name}", member))

    def _find_exports(self, module: str) -> Iterator[tuple[str, Object]]:
        names = [str(name) for name in self._collection[module].exports]
        names += list_optional_exports(self._collection[module])
        for name in sorted(names, key=lambda name: name not in FIRST_NAMES):
            yield name, follow_alias(self._collection[module].members[name])

    def _find_entry(self, definition: Object) -> Entry | None:
        return self._entries.get((definition.name, definition.path))

    def _find_members(self, entry: Entry) -> dict[str, Object]:
        """Return the public members, except those that a documented base class describes."""
        cls = find_private_class(entry.definition) or entry.definition
        if not isinstance(cls, Class):
            return {}
        inherited = {
            name for base in filter(self._find_entry, cls.mro()) for name in base.all_members
        }
        members: dict[str, Object] = {}
        for ancestor in [cls, *cls.mro()]:
            for name, member in ancestor.members.items():
                if name.startswith("_") or isinstance(member, Alias):
                    continue
                is_redefined = ancestor is cls and (is_method(member) or member.docstring)
                if name in inherited and not is_redefined:
                    continue
                if entry.shows_member(name):
                    members.setdefault(name, member)
        return members

    def _link_name(self, module: str, name: str) -> str:
        """Link a class or its member. Any other name could be that of an argument."""
        class_name = name.partition(".")[0]
        classes = [
            entry
            for entry in self._entries.values()
            if entry.name == class_name and entry.definition.is_class
        ]
        if len(classes) > 1:
            classes = select_closest(classes, module)
        for cls in classes:
            for entry in [cls, *cls.members]:
                if entry.name == name:
                    return entry.link_from(module, name)
        return f"`{name}`"

    def _convert(self, docstring: str, module: str) -> str:
        return convert_docstring(docstring, partial(self._link_name, module))

    def _name_bases(self, cls: Class, module: str) -> Iterator[str]:
        """Yield the nearest base classes that are public, in this package or in another."""
        for base in cls.bases:
            path = base if isinstance(base, str) else base.canonical_path
            try:
                definition = follow_alias(self._collection[path])
            except KeyError:
                if path not in UNINFORMATIVE_BASES:
                    yield f"`{path}`"
                continue
            if public := self._find_entry(definition):
                yield public.link_from(module, public.name)
            elif isinstance(definition, Class):
                yield from self._name_bases(definition, module)

    def _find_attributes(self, entry: Entry) -> dict[str, Attribute]:
        """Return the attributes, except those that only store an argument of the constructor."""
        signature = ""
        if isinstance(entry.definition, Class):
            signature = signatures.format_class(entry.definition, entry.name, [])
        documented = list_section(entry.docstring, "Attributes")
        arguments = list_section(entry.docstring, "Args")
        attributes = {}
        for name, member in self._find_members(entry).items():
            if is_method(member) or not isinstance(member, Attribute):
                continue
            is_argument = name in arguments or re.search(rf"\b{name}: ", signature)
            if name in documented or read_docstring(member) or not is_argument:
                attributes[name] = member
        return attributes

    def _find_types(self, entry: Entry) -> Iterator[NamedType]:
        """Yield the package's types in an entry's signature and attributes."""
        if entry.has_signature and not find_private_class(entry.definition):
            yield from find_types(entry.definition, entry.hidden)
        for attribute in self._find_attributes(entry).values():
            yield from find_types(attribute, [])

    def find_gaps(self) -> list[str]:
        """Return a message for each type that has no entry, and each attribute that has no text."""
        gaps = []
        for top in self._entries.values():
            for entry in [top, *top.members]:
                for _, definition in self._find_types(entry):
                    if self._find_entry(definition) is None:
                        gaps.append(
                            f"{entry.name} names {definition.path}, which has no entry. "
                            "Export that type from a public module."
                        )
            documented = list_section(top.docstring, "Attributes")
            for name, attribute in self._find_attributes(top).items():
                if name not in documented and not read_docstring(attribute):
                    gaps.append(f"{top.name}.{name} has no text. Give that attribute a docstring.")
        return list(dict.fromkeys(gaps))

    def _link_types(self, entry: Entry) -> str:
        """Link the types of a signature, because its code block cannot contain links."""
        links = []
        for name, definition in self._find_types(entry):
            target = self._entries[definition.name, definition.path]
            is_own_class = target is entry or entry in target.members
            if not is_own_class:
                links.append(target.link_from(entry.module, name))
        return f"Types: {', '.join(dict.fromkeys(links))}." if links else ""

    def _describe_attributes(self, entry: Entry, signature: str, text: str) -> str:
        """List the attributes that have a docstring of their own."""
        items = []
        for name, member in self._find_attributes(entry).items():
            if docstring := read_docstring(member):
                is_in_signature = re.search(rf"\b{name}: ", signature)
                label = f"`{name if is_in_signature else signatures.format_attribute(member)}`"
                items.append(format_entry(label, self._convert(docstring, entry.module)))
        if not items:
            return ""
        title = "**Further attributes**" if "**Attributes**" in text else "**Attributes**"
        return "\n".join([title, "", *items])

    def _describe_entry(self, entry: Entry, level: str) -> Iterator[str]:
        signature = format_signature(entry)
        bases = ""
        if isinstance(entry.definition, Class):
            bases = ", ".join(dict.fromkeys(self._name_bases(entry.definition, entry.module)))
        text = self._convert(entry.docstring, entry.module)
        yield f"{level} {entry.heading}"
        if signature:
            yield f"```py\n{signature}\n```"
        yield self._link_types(entry)
        if bases:
            yield f"Inherits from {bases}."
        yield describe_use(entry)
        yield text
        yield self._describe_attributes(entry, signature, text)
        for member in entry.members:
            yield from self._describe_entry(member, "###")

    def describe_module(self, module: str) -> str:
        exports = [self._entries[name, item.path] for name, item in self._exports[module].items()]
        own = [entry for entry in exports if entry.module == module]
        anchors = Counter(item.anchor for entry in own for item in [entry, *entry.members])
        if repeated := [anchor for anchor, count in anchors.items() if count > 1]:
            raise ValueError(f"Several names of {module} would share the anchors {repeated}.")
        paragraphs = read_docstring(self._collection[module]).split("\n\n")
        introduction = itertools.takewhile(lambda text: not SOURCE_FILE.search(text), paragraphs)
        parts = [f"# `{module}`", self._convert("\n\n".join(introduction), module)]
        links = ", ".join(entry.link_from(module, entry.name) for entry in exports)
        parts.append(f"This [public module](../reference/api.md) exports {links}.")
        for entry in own:
            parts += self._describe_entry(entry, "##")
        return "\n\n".join(filter(None, parts))
