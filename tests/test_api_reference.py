"""The pages in docs/api/ show the public API, and `make reference` keeps them current."""

import importlib
import inspect
import re
import sys
from typing import Any

import pytest

from scripts.reference.internal import (
    INTERNAL_MEMBERS,
    PUBLIC_MEMBERS,
    SUBCLASSABLE,
)
from tests.support.manual import ROOT, run

# The generator needs griffe, which the quick tests' environment lacks.
pytestmark = pytest.mark.slow

DOCS = ROOT / "docs"
PAGES = sorted(path.name for path in DOCS.glob("api/*.md"))

PACKAGE = '''
"""A shop.

``cart.py`` has the cart.
"""
from shop.cart import Cart, CartTotal

__all__ = ["Cart", "CartTotal"]
'''
CART = '''
_LIMIT = 20


class _Base:
    def clear(self) -> None:
        """Remove all items."""


class Cart(_Base):
    """Holds items under <name>, for a*b or **all** of __them__, as ``<id>.*``::

        cart = Cart()

    Args:
        limit: the most items. It is
            checked by `Cart.total`.

    Raises:
        ValueError: the limit is negative.
    """

    def __init__(self, *, limit: int = _LIMIT) -> None: ...

    async def total(self, tax: float = 0.2) -> "CartTotal": ...

    def _recount(self) -> None: ...


class CartTotal:
    """A sum."""
'''


def update_pages(root, *, check):
    from scripts.reference.__main__ import update_pages  # it imports griffe

    update_pages(root, check=check)


@pytest.fixture
def project(tmp_path):
    """A project with one public module, whose page is current."""
    files = {
        "src/shop/__init__.py": PACKAGE,
        "src/shop/cart.py": CART,
        "docs/reference/api.md": "| [`shop`](../api/shop.md) | The shop |\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, "utf-8")
    update_pages(tmp_path, check=False)
    return tmp_path


def test_a_page_shows_signatures_and_docstrings_as_markdown(project):
    page = (project / "docs/api/shop.md").read_text("utf-8")
    assert re.findall(r"(?m)^#+ (.*)", page) == [
        "`shop`",
        "class `Cart`",
        "`Cart.total`",
        "`Cart.clear`",
        "class `CartTotal`",
    ]
    assert "Cart(*, limit: int = 20)" in page
    assert "async def total(tax: float = 0.2) -> CartTotal" in page
    assert r"under \<name>, for a\*b or **all** of \_\_them" in page
    assert "as `<id>.*`:\n\n```py\ncart = Cart()\n```" in page
    assert "- `limit`: the most items. It is\n  checked by [`Cart.total`](#carttotal)." in page
    assert "**Raises**\n\n- `ValueError`: the limit is negative." in page
    assert "cart.py" not in page


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("src/shop/cart.py", CART.replace("20", "30"), "docs/api/shop.md differs"),
        ("docs/api/shop.md", None, "docs/api/shop.md is missing"),
        ("docs/api/shop.old.md", "# Old", "docs/api/shop.old.md belongs to no public module"),
    ],
    ids=["outdated", "missing", "left over"],
)
def test_the_check_fails_until_the_pages_are_written_again(project, name, text, message):
    update_pages(project, check=True)
    if text is None:
        (project / name).unlink()
    else:
        (project / name).write_text(text, "utf-8")
    for _ in range(2):  # the check repairs nothing
        with pytest.raises(SystemExit, match=message):
            update_pages(project, check=True)
    update_pages(project, check=False)
    update_pages(project, check=True)


def test_two_names_cannot_share_an_anchor(project):
    source = CART.replace("def _recount", "def Total")
    (project / "src/shop/cart.py").write_text(source, "utf-8")
    with pytest.raises(ValueError, match="carttotal"):
        update_pages(project, check=False)


PAYMENT = '''
from typing import Callable


class Decimal:
    """A namesake of the standard library's class."""


class Response:
    """A namesake of httpx's class."""


class Receipt:
    """Proves a payment.

    Args:
        printer: only the shop passes it.

    Attributes:
        number: counts from 1.
        printer: an internal detail.
    """

    def __init__(self, printer: Response) -> None:
        self.number = 1
        self.printer = printer

    def cancel(self) -> None:
        """Refund the payment."""

    def reprint(self) -> Response: ...


OnPaid = Callable[["Receipt"], None]
'''


def write_cart(project, member):
    """Give the shop types that it does not export, and give `CartTotal` a member."""
    imports = """
import decimal
from decimal import Decimal
from typing import Literal, TypeVar

from httpx import Response

from shop import payment
from shop.payment import OnPaid, Receipt, Receipt as Slip

Item = TypeVar("Item")
"""
    (project / "src/shop/payment.py").write_text(PAYMENT, "utf-8")
    (project / "src/shop/cart.py").write_text(f"{imports}{CART}\n    {member}\n", "utf-8")


@pytest.mark.parametrize(
    "member",
    [
        "def pay(self, amount: Decimal) -> decimal.Decimal: ...",
        "def pay(self) -> Response: ...",
        "def pay(self, item: Item) -> list[Item]: ...",
        "def pay(self) -> Literal['Receipt']: ...",
        "def pay(self, _receipt: Receipt | None = None) -> Cart: ...",
        "def _pay(self) -> Receipt: ...",
    ],
    ids=["standard", "third party", "TypeVar", "Literal", "private argument", "private method"],
)
def test_a_name_that_only_resembles_a_public_type_needs_no_entry(project, member):
    write_cart(project, member)
    update_pages(project, check=False)
    update_pages(project, check=True)


@pytest.mark.parametrize(
    ("member", "missing"),
    [
        ("def pay(self, receipt: Receipt) -> None: ...", "Receipt"),
        ("def pay(self) -> 'list[Slip] | None': ...", "Receipt"),
        ("def pay(self) -> payment.Decimal: ...", "Decimal"),
        ("def pay(self, on_paid: OnPaid) -> None: ...", "OnPaid"),
        ("def __init__(self, receipt: Receipt) -> None: ...", "Receipt"),
        ("@property\n    def receipt(self) -> Receipt: ...", "Receipt"),
        ("receipt: Receipt", "Receipt"),
        ("def __init__(self): self.receipt = Receipt()", "Receipt"),
    ],
    ids=["argument", "renamed", "dotted", "alias", "constructor", "property", "field", "assigned"],
)
def test_the_check_fails_for_a_type_without_an_entry(project, member, missing):
    write_cart(project, member)
    with pytest.raises(SystemExit, match=rf"names shop\.payment\.{missing}, which has no entry"):
        update_pages(project, check=True)


def test_the_check_fails_for_an_attribute_without_a_text(project):
    write_cart(project, "currency = 'EUR'")
    with pytest.raises(SystemExit, match=r"CartTotal\.currency has no text"):
        update_pages(project, check=True)


def export(project, statement):
    (project / "src/shop/__init__.py").write_text(f"{PACKAGE}\n{statement}\n", "utf-8")


def test_an_import_under_its_own_name_is_an_export(project):
    write_cart(project, "def pay(self, on_paid: OnPaid) -> None: ...")
    export(project, "from shop.payment import OnPaid as OnPaid, Receipt")
    with pytest.raises(SystemExit, match=r"OnPaid names shop\.payment\.Receipt"):
        update_pages(project, check=False)


def test_a_mostly_internal_class_shows_only_its_listed_members(project, monkeypatch):
    write_cart(project, "def pay(self) -> Receipt: ...")
    export(project, "from shop.payment import Receipt as Receipt")
    monkeypatch.setitem(PUBLIC_MEMBERS, "shop.payment.Receipt", "number cancel")
    update_pages(project, check=False)
    page = (project / "docs/api/shop.md").read_text("utf-8")
    assert "Types: [`Receipt`](#class-receipt)." in page
    entry = page.partition("## class `Receipt`")[2]
    assert "You do not create the instances" in entry
    assert "- `number`: counts from 1." in entry
    assert "### `Receipt.cancel`" in entry
    assert "print" not in entry


def test_a_class_cannot_list_an_unknown_member(project, monkeypatch):
    monkeypatch.setitem(PUBLIC_MEMBERS, "shop.cart.Cart", "refund")
    with pytest.raises(ValueError, match="refund"):
        update_pages(project, check=False)


def list_methods(cls):
    """Return the methods and properties without an underscore, including inherited ones."""
    return {
        name
        for base in cls.__mro__
        if base.__module__.partition(".")[0] == "tidegate"
        for name, member in vars(base).items()
        if not name.startswith("_")
        if inspect.isfunction(member) or isinstance(member, classmethod | staticmethod | property)
    }


def list_hidden_members(cls):
    """Return the members that the reference hides, including inherited ones."""
    return {
        name for base in cls.__mro__ for name in INTERNAL_MEMBERS.get(base.__name__, "").split()
    }


def read_members(page, class_name):
    """Return the members that a page shows for a class, and for the bases that it links."""
    text = (DOCS / "api" / page).read_text("utf-8")
    section = text.split(f"\n## class `{class_name}`\n")[1].partition("\n## ")[0]
    members = set(re.findall(rf"(?m)^### `{class_name}\.(\w+)`", section))
    members.update(re.findall(r"(?m)^- `(\w+) = ", section))  # another name of a method
    bases = "".join(re.findall(r"(?m)^Inherits from .*", section))
    for base, base_page in re.findall(r"\[`(\w+)`\]\(([\w.]*)#", bases):
        members |= read_members(base_page or page, base)
    return members


def read_exports(page):
    """Return the names that a page lists as exports, and the page of each name's entry."""
    text = (DOCS / "api" / page).read_text("utf-8")
    links = re.findall(r"\[`(\w+)`\]\(([\w.]*)#", re.search(r"\) exports .*", text)[0])
    return {name: home or page for name, home in links}


def test_every_name_imports_from_the_path_shown():
    lines = []
    for page in PAGES:
        text = (DOCS / "api" / page).read_text("utf-8")
        entries = re.findall(r"(?m)^## (?:class |constant )?`(\w+)`", text)
        names = ", ".join([*read_exports(page), *entries])
        lines.append(f"from {page.removesuffix('.md')} import {names}")
    run([sys.executable, "-c", "\n".join(lines)], DOCS)


def test_the_manual_imports_only_what_the_reference_shows():
    exports = {page.removesuffix(".md"): read_exports(page) for page in PAGES}
    files = [ROOT / "README.md", *DOCS.rglob("*.md"), *ROOT.glob("examples/**/*.py")]
    for file in files:
        text = file.read_text("utf-8")
        for module, names in re.findall(r"(?m)^\W*from (tidegate[\w.]*) import (\w[\w, ]*)", text):
            for name in re.findall(r"(?:^|, )(\w+)", names):
                is_module = f"{module}.{name}" in exports
                assert is_module or name in exports.get(module, ()), f"{file}: {module}.{name}"


def test_only_the_listed_entries_allow_subclasses():
    allowed = set()
    for page in PAGES:
        for entry in (DOCS / "api" / page).read_text("utf-8").split("\n## class `")[1:]:
            if "You may subclass this class." in entry:
                allowed.add(entry.partition("`")[0])
    assert allowed == SUBCLASSABLE


@pytest.mark.parametrize("page", PAGES)
def test_the_reference_shows_what_is_public_at_run_time(page):
    """The generator only reads the source, so it could miss what an import creates."""
    module = importlib.import_module(page.removesuffix(".md"))
    exports = read_exports(page)
    assert set(exports) >= set(module.__all__)
    for name, home in exports.items():
        value = getattr(module, name)
        is_class = inspect.isclass(value) and value is not Any
        if is_class and f"{value.__module__}.{name}" not in PUBLIC_MEMBERS:
            shown = read_members(home, name)
            internal = list_hidden_members(value)
            assert list_methods(value) - internal <= shown, name
            assert not internal & shown, name
