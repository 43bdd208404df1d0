"""The merge behind {% live %}, in Chromium and without a server."""

import re
import subprocess

import pytest

from tests.support.manual import ROOT

pytestmark = [pytest.mark.browser, pytest.mark.slow]

# Each row has one <input>. {n} is its primary key, {name} its name, and {index} its position.
ROWS = {
    "id": '<li id="row-{n}">{name}<input></li>',
    "link": '<li><a href="/rows/{n}">{name}</a><input></li>',
    "slug": '<li><a href="/rows/{slug}">Open</a> {name}<input></li>',
    "button": '<div>{name}<input><button name="remove" value="{n}">Remove</button></div>',
    "hidden": '<form><input type="hidden" name="row" value="{n}">{name}<input></form>',
    "data": '<div data-row="{n}">{name}<input></div>',
    "htmx": '<li>{name}<input><button hx-delete="/rows/{n}">Remove</button></li>',
    "handler": '<li>{name}<input><a href="javascript:remove({n})">Remove</a></li>',
    "menu": '<li>{name}<input><ul><li><a href="/rows/{n}">Edit</a><li>Help</ul></li>',
    "shared link": '<li><a href="/users/7">Ann</a><a href="/rows/{n}">{name}</a><input></li>',
    "position": '<li data-index="{index}"><a href="/rows/{n}">{name}</a><input></li>',
    "order": '<li><a href="/u/7">Ann</a><button name="order" value="{n}">{name}</button><input>',
    "token": '<li>{name}<input><button onclick="remove({n}, csrftoken)">Remove</button></li>',
    "inner counter": '<li><a href="/rows/{n}">{name}</a><input id="field-{index}"></li>',
}
DOUBTFUL_ROWS = {
    "text": "<li>{name}<input></li>",
    "constants": '<li data-kind="row">{name}<input><a href="#" onclick="ask()">Remove</a></li>',
    "counter": '<li id="row-{index}"><a href="/rows/{n}">{name}</a><input></li>',
    "details": '<dt><a href="/rows/{n}">{name}</a></dt><dd><input></dd>',
}
NAMES = ["Ash", "Birch", "Cedar", "Elm", "Fir"]
FIELDS = "main input:not([type])"


@pytest.fixture(scope="module")
def bundle():
    command = [ROOT / "js/node_modules/.bin/esbuild", "--bundle", ROOT / "tests/browser/morph.js"]
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=120).stdout


@pytest.fixture(scope="module")
async def page(browser, bundle):
    page = await browser.new_page()
    await page.add_script_tag(content=bundle)
    yield page
    await page.close()


async def show(page, html, script=""):
    """Show `html`. The script runs before the merge has seen the page."""
    prelude = "const $ = (selector) => root.querySelector(selector);"
    source = f"html => {{ window.update = show(html, root => {{ {prelude} {script} }}) }}"
    await page.evaluate(source, html)


async def update(page, html):
    await page.evaluate("html => { update(html) }", html)
    return await page.inner_html("main")


def render(row, numbers, suffix=""):
    rows = (
        row.format(n=10 + n, name=NAMES[n] + suffix, slug=NAMES[n].lower(), index=index)
        for index, n in enumerate(numbers)
    )
    return f"<section>{''.join(rows)}</section>"


async def read_fields(page):
    return await page.locator(FIELDS).evaluate_all("all => all.map(field => field.value)")


@pytest.mark.parametrize(
    "seeds",
    [
        range(100),
        range(450),
        # In parts, because all of them take longer than one test may.
        *(pytest.param(range(n, n + 2000), marks=pytest.mark.long) for n in range(0, 20_000, 2000)),
    ],
    ids=lambda seeds: f"{seeds.start}-{seeds.stop}",
)
async def test_random_responses_and_script_changes(page, seeds):
    await page.evaluate("seeds => seeds.forEach(seed => runRandom(seed, 12))", list(seeds))


@pytest.mark.parametrize("kind", [*ROWS, *DOUBTFUL_ROWS])
async def test_input_never_moves_to_another_row(page, kind):
    row = (ROWS | DOUBTFUL_ROWS)[kind]
    changes = [
        ([2, 1, 0], [3, 2, 1]),
        ([0, 1], [0, 2]),
        ([0, 1], [1, 0]),
        ([0], [1]),
        ([0, 1], [2]),
    ]
    for before, after in changes:
        await show(page, render(row, before))
        fill = "(all, names) => all.forEach((field, index) => { field.value = names[index] })"
        await page.locator(FIELDS).evaluate_all(fill, [NAMES[n] for n in before])
        await update(page, render(row, after))
        for n, value in zip(after, await read_fields(page), strict=True):
            assert value in ("", NAMES[n]), (before, after)
            if kind in ROWS and kind != "inner counter" and n in before:
                assert value == NAMES[n], (before, after)


@pytest.mark.parametrize(
    "row",
    [
        '<li data-comment="{n}">AUTHOR<input></li>',
        '<li>AUTHOR<input><p id="comment-{n}"></p></li>',
        '<li>AUTHOR<input><button data-url="/rows/{slug}">Remove</button></li>',
        '<li>AUTHOR<input><button form="remove-{n}">Remove</button></li>',
        '<li>AUTHOR<input><button name="remove-{n}">Remove</button></li>',
        '<li>AUTHOR<input><button name="remove" value="{slug}">Remove</button></li>',
        '<li>AUTHOR<input><form action="/rows/{n}-{slug}"></form></li>',
        '<div data-row="{n}">Untitled<input></div>',
    ],
)
async def test_same_title_does_not_overrule_a_key(page, row):
    row = row.replace("AUTHOR", '<a href="/users/7">Ann</a>')
    await show(page, render(row, [0]))
    await page.fill(FIELDS, "draft")
    await update(page, render(row, [1]))
    assert await read_fields(page) == [""]


@pytest.mark.parametrize(
    "row",
    [
        '<li id="row-{index}">Untitled<input><button value="{n}">Remove</button></li>',
        '<li id="row-2{index}">{name}<input><button value="{n}">Remove</button></li>',
    ],
)
async def test_counter_id_does_not_overrule_a_button(page, row):
    await show(page, render(row, [1, 0]))
    await page.locator(FIELDS).first.fill("draft")
    await update(page, render(row, [2, 1]))
    assert (await read_fields(page))[0] == ""


async def test_masked_csrf_token_does_not_replace_a_row(page):
    row = """<li>Ash<input><button onclick="remove(7, '{}')">Remove</button></li>"""
    await show(page, row.format("a" * 32 + "c" * 32))
    await page.fill(FIELDS, "draft")
    await update(page, row.format("b" * 32 + "d" * 32))
    assert await read_fields(page) == ["draft"]


async def test_list_of_links_keeps_its_rows(page):
    row = '<a href="/rows/{n}">{name}<input></a>'
    await show(page, render(row, [1, 0]))
    await page.locator(FIELDS).first.fill("draft")
    await update(page, render(row, [2, 1]))
    assert await read_fields(page) == ["", "draft"]


@pytest.mark.parametrize("kind", ROWS)
async def test_changed_row_keeps_focus_and_input(page, kind):
    for before, after in ([0], [0]), ([0, 1, 2], [0, 3, 1]):
        await show(page, render(ROWS[kind], before))
        await page.locator(FIELDS).first.fill("hel")
        await update(page, render(ROWS[kind], after, " renamed"))
        await page.keyboard.type("lo")
        assert (await read_fields(page))[0] == "hello"
        assert "Ash renamed" in await page.inner_text("main")


@pytest.mark.parametrize(
    "html",
    [
        '<li id="row-7"><div><a href="/rows/{a/b}">{Ash/Elm}</a><input></div></li>',
        '<li id="row-1" data-owner-id="{3/4}">Ash<input></li>',
        '<li data-status="{open/done}"><a href="/rows/7">{Ash/Elm}</a><input></li>',
        '<li data-name="{Ash/Elm}"><a href="/rows/7">{Ash/Elm}</a><input></li>',
        '<li>Ash<form action="/rows/7/{done/undo}"><input></form></li>',
        '<li>Ash<a href="/users/{3/4}">Owner</a><button value="7">Remove</button><input></li>',
        '<li><a href="/rows/7?token={a1/b2}">{Ash/Elm}</a><input></li>',
        '<table><tr id="row-7"><td>{1/2}</td><td>{Ash/Elm}<input></td></tr></table>',
        '<div data-total="{1/2}"><p>{1/2} rows</p><input><ul><li id="r{1/2}"></li></ul></div>',
        '<div class="col">{1/2} rows<input></div><div class="col">{Ash/Elm}</div>',
        '<div>To do ({1/2})<input><ul><li id="r8">A</li>{/<li>B</li>}</ul></div><div>Done</div>',
    ],
)
async def test_identified_element_survives_a_change(page, html):
    before, after = (re.sub(r"\{(.*?)/(.*?)\}", group, html) for group in (r"\1", r"\2"))
    await show(page, before)
    await page.fill(FIELDS, "draft")
    result = await update(page, after)
    assert await read_fields(page) == ["draft"]
    await show(page, after)
    assert result == await page.inner_html("main")


async def test_row_keeps_focus_in_another_list(page):
    row = '<li id="row-7">Ash<input></li>'
    await show(page, f'<ul id="open">{row}</ul>')
    await page.fill(FIELDS, "hel")
    await update(page, f'<ul id="done">{row}</ul>')
    await page.keyboard.type("lo")
    assert await page.input_value("#done input") == "hello"


MERGES = {
    "classes": (
        '<p class="a b">x</p>',
        "$('p').classList.replace('a', 'open')",
        '<p class="a c">x</p>',
        '<p class="open c">x</p>',
    ),
    "styles": (
        '<p style="color: red; top: 0px">x</p>',
        "$('p').style.left = '1px'",
        '<p style="color: blue">x</p>',
        '<p style="color: blue; left: 1px;">x</p>',
    ),
    "removed attribute": (
        '<p hidden title="a">x</p>',
        "$('p').hidden = false",
        '<p hidden title="b">x</p>',
        '<p title="b">x</p>',
    ),
    "removed handler": ('<p onclick="a()">x</p>', "", "<p>x</p>", "<p>x</p>"),
    "changed rows without keys": (
        "<li>Ash<em>9:00</em><i>New</i></li><li>Elm<em>9:00</em><i>New</i></li>",
        "$('i').remove(); $('li + li em').textContent = 'now'",
        "<li>Elm<em>9:00</em><i>New</i></li>",
        "<li>Elm<em>now</em><i>New</i></li>",
    ),
    "removed element": (
        "<p>a</p><p>b</p><i>1</i>",
        "$('p').remove()",
        "<p>a</p><p>b</p><i>2</i>",
        "<p>b</p><i>2</i>",
    ),
    "removed element that changes": ("<p>a</p>", "$('p').remove()", "<p>b</p>", "<p>b</p>"),
    "added row": (
        "<ul><li>a</li><li>b</li></ul>",
        "$('li').insertAdjacentHTML('beforebegin', '<li>mine</li>')",
        "<ul><li>b</li><li>c</li></ul>",
        "<ul><li>mine</li><li>b</li><li>c</li></ul>",
    ),
    "row from a POST": (
        '<ul><li id="r1">a</li></ul>',
        """$('ul').insertAdjacentHTML('beforeend', '<li id="r2" class="new">b</li>')""",
        '<ul><li id="r2">b</li><li id="r1">a</li></ul>',
        '<ul><li id="r2" class="new">b</li><li id="r1">a</li></ul>',
    ),
    "outdated row from a POST": (
        "<ul></ul>",
        """$('ul').innerHTML = '<li><a href="/2">b</a><i>new</i></li>'""",
        '<ul><li><a href="/2">c</a></li></ul>',
        '<ul><li><a href="/2">c</a></li></ul>',
    ),
    "swapped row": (
        '<p id="r1">a<i>open</i></p>',
        """$('p').outerHTML = '<p id="r1">b<b>done</b></p>'""",
        '<p id="r1">b<b>done</b></p>',
        '<p id="r1">b<b>done</b></p>',
    ),
    "sorted rows": (
        '<p id="a">1</p><p id="b">2</p>',
        "root.append($('p'))",
        '<p id="a">1</p><p id="b">3</p>',
        '<p id="b">3</p><p id="a">1</p>',
    ),
    "wrapped element": (
        "<ul><li>a</li></ul>",
        "root.innerHTML = `<div><div>${root.innerHTML}</div></div>`",
        "<ul><li>a</li><li>b</li></ul>",
        "<div><div><ul><li>a</li><li>b</li></ul></div></div>",
    ),
    "moved modal": ('<p id="m">a</p>', "document.body.append($('p'))", '<p id="m">b</p>', ""),
    "highlight": (
        "<p>an ash</p>",
        "$('p').innerHTML = 'an <mark>ash</mark>'",
        "<p>an elm</p>",
        "<p>an elm</p>",
    ),
    "first text": ("<p></p>", "$('p').textContent = '1'", "<p>2</p>", "<p>2</p>"),
    "draft": (
        "<p contenteditable>a</p>",
        "$('p').append('b')",
        "<p contenteditable>c</p>",
        '<p contenteditable="">ab</p>',
    ),
    "editor without a draft": (
        "<p contenteditable>a</p>",
        "",
        "<p contenteditable>c</p>",
        '<p contenteditable="">c</p>',
    ),
    "ignored": (
        "<p data-tidegate-ignore>a</p><p data-turbo-permanent>b</p>",
        "",
        '<p data-tidegate-ignore class="c">c</p><p data-turbo-permanent>d</p>',
        '<p data-tidegate-ignore="">a</p><p data-turbo-permanent="">b</p>',
    ),
    "embedded content": (
        '<iframe title="a"></iframe><svg><use href="#a"/></svg><script type="text/json">1</script>',
        "",
        '<svg><use href="#b"/></svg><script type="text/json">2</script>',
        '<svg><use href="#b"></use></svg><script type="text/json">2</script>',
    ),
    "template": (
        "<template><p>a</p></template>",
        "",
        "<template><p>b</p><i></i></template>",
        "<template><p>b</p><i></i></template>",
    ),
}


@pytest.mark.parametrize("name", MERGES)
async def test_merge(page, name):
    before, script, after, expected = MERGES[name]
    await show(page, before, script)
    assert await update(page, after) == expected
    assert await update(page, after) == expected


async def test_new_scripts_do_not_run(page):
    await show(page, "<p></p>")
    await update(page, "<p><script>window.ran = 1</script></p><script>window.ran = 1</script>")
    assert await page.evaluate("window.ran") is None


async def test_controls_follow_the_server_once_input_is_saved(page):
    def render_form(value):
        options = "".join(
            f"<option {'selected' * (option == value)}>{option}</option>" for option in "abc"
        )
        box = f"<input type=checkbox {'checked' * (value == 'b')}>"
        return f'<form><input value="{value}"><select>{options}</select>{box}</form>'

    read = "form => [form[0].value, form[1].value, form[2].checked]"
    await show(page, render_form("a"))
    await page.fill(FIELDS, "b")
    await page.select_option("select", "b")
    await page.check("[type=checkbox]")
    for value, expected in (
        ("c", ["b", "b", True]),
        ("b", ["b", "b", True]),
        ("a", ["a", "a", False]),
    ):
        await update(page, render_form(value))
        assert await page.locator("form").evaluate(read) == expected
