"""The pages in docs/api/ show the public API, and `make reference` keeps them current."""

import importlib
import inspect
import re
from pathlib import Path

import pytest

from scripts.reference.internal import INTERNAL_MEMBERS, INTERNAL_NAMES

# The generator needs griffe, which the quick tests' environment lacks.
pytestmark = pytest.mark.slow

DOCS = Path(__file__).parent.parent / "docs"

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


@pytest.mark.parametrize("page", sorted(path.name for path in DOCS.glob("api/*.md")))
def test_the_reference_shows_what_is_public_at_run_time(page):
    """The generator only reads the source, so it could miss what an import creates."""
    module = importlib.import_module(page.removesuffix(".md"))
    text = (DOCS / "api" / page).read_text("utf-8")
    exports = dict(re.findall(r"\[`(\w+)`\]\(([\w.]*)#", re.search(r"\) exports .*", text)[0]))
    internal_names = INTERNAL_NAMES.get(module.__name__, "").split()
    assert set(exports) == set(module.__all__) - set(internal_names)
    for name, home in exports.items():
        value = getattr(module, name)
        if inspect.isclass(value):
            shown = read_members(home or page, name)
            internal = set(INTERNAL_MEMBERS.get(name, "").split())
            assert list_methods(value) - internal <= shown, name
            assert not internal & shown, name
