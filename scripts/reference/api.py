"""The API reference: a page for each public module, from its signatures and docstrings.

griffe reads the source without importing it, so the pages do not depend on what is installed.
"""

import itertools
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import griffe
from griffe import Alias, Attribute, Class, ExprCall, Function, Object

from scripts.reference import signatures
from scripts.reference.docstrings import convert_docstring, format_entry
from scripts.reference.internal import INTERNAL_MEMBERS, INTERNAL_NAMES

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
    members: list["Entry"] = field(default_factory=list)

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


def follow_alias(member: Object | Alias) -> Object:
    return member.final_target if isinstance(member, Alias) else member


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


class Reference:
    """The pages of a package's public modules, which link to each other."""

    def __init__(self, source: Path, modules: list[str]) -> None:
        package = griffe.load(modules[0], search_paths=[source], allow_inspection=False)
        self._collection = package.modules_collection
        self._exports = {module: dict(self._find_exports(module)) for module in modules}
        # The exported names, by name and by the path of their definition.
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
            for name, member in self._find_members(entry).items():
                if is_method(member):
                    entry.members.append(Entry(entry.module, f"{entry.name}.{name}", member))

    def _find_exports(self, module: str) -> Iterator[tuple[str, Object]]:
        names = map(str, self._collection[module].exports)
        for name in sorted(names, key=lambda name: name not in FIRST_NAMES):
            if name not in INTERNAL_NAMES.get(module, "").split():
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
                is_internal = name in INTERNAL_MEMBERS.get(entry.name, "").split()
                if not is_internal:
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
            classes = [entry for entry in classes if entry.module == module]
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

    def _describe_attributes(self, entry: Entry, signature: str, text: str) -> str:
        """List the attributes that have a docstring, or that neither signature nor text shows."""
        items = []
        for name, member in self._find_members(entry).items():
            if is_method(member) or not isinstance(member, Attribute):
                continue
            docstring = read_docstring(member)
            is_in_signature = re.search(rf"\b{name}: ", signature)
            is_in_text = re.search(rf"^- (`\w+`, )*`{name}`", text, re.MULTILINE)
            if docstring or not (is_in_signature or is_in_text):
                label = f"`{name if is_in_signature else signatures.format_attribute(member)}`"
                items.append(format_entry(label, self._convert(docstring, entry.module)))
        if not items:
            return ""
        title = "**Further attributes**" if "**Attributes**" in text else "**Attributes**"
        return "\n".join([title, "", *items])

    def _describe_entry(self, entry: Entry, level: str) -> Iterator[str]:
        definition = entry.definition
        name = entry.name.rpartition(".")[2]
        docstring = read_docstring(find_private_class(definition) or definition)
        bases = ""
        if isinstance(definition, Class):
            signature = signatures.format_class(definition, name)
            bases = ", ".join(dict.fromkeys(self._name_bases(definition, entry.module)))
        elif isinstance(definition, Function):
            signature = signatures.format_function(definition, name)
        elif isinstance(definition, Attribute):
            signature = signatures.format_attribute(definition)
        else:
            raise TypeError(f"The API reference cannot describe {definition.path}.")
        text = self._convert(docstring, entry.module)
        yield f"{level} {entry.heading}"
        if signature:
            yield f"```py\n{signature}\n```"
        if bases:
            yield f"Inherits from {bases}."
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
