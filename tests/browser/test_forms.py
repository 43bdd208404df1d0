"""Edited forms and fixed panels in {% live %} blocks, in Chromium and without a server."""

import re
import subprocess

import pytest

from tests.support.manual import ROOT

pytestmark = [pytest.mark.browser, pytest.mark.slow]

DRAFT = '<input name="note">'
STAMP = '<input type="hidden" name="stamp" value="{1|2}">'


@pytest.fixture(scope="module")
async def page(browser):
    page = await browser.new_page()
    page.set_default_timeout(20_000)
    await page.add_script_tag(content=build_bundle())
    yield page
    await page.close()


def build_bundle():
    command = [ROOT / "js/node_modules/.bin/esbuild", "--bundle", ROOT / "tests/browser/forms.js"]
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=120).stdout


def choose(html, side):
    """Replace each {before|after} with one side."""
    html = html.replace("DRAFT", DRAFT).replace("STAMP", STAMP)
    return re.sub(r"\{(.*?)\|(.*?)\}", lambda match: match[side], html)


async def show(page, html):
    await page.evaluate("html => show(html)", choose(html, 1))


async def update(page, html):
    await page.evaluate("html => update(html)", choose(html, 2))


async def read_data(page):
    read = "all => all.map(form => `${new URLSearchParams(new FormData(form))}`)"
    return await page.locator("form").evaluate_all(read)


async def is_stale(page):
    return await page.locator("form[data-tidegate-stale]").count() == 1


@pytest.mark.parametrize(
    "seeds",
    [
        *(range(n, n + 50) for n in range(0, 250, 50)),
        *(pytest.param(range(n, n + 250), marks=pytest.mark.long) for n in range(250, 1000, 250)),
    ],
    ids=lambda seeds: f"{seeds.start}-{seeds.stop}",
)
async def test_edited_form_submits_what_its_twin_does(page, seeds):
    run = "async seeds => { for (const seed of seeds) await runTwins(seed, 8) }"
    await page.evaluate(run, list(seeds))


@pytest.mark.parametrize(
    "html",
    [
        "<form>STAMP<p>Seen {1|2} times</p>DRAFT</form>",
        "<form>STAMP Seen {1|2} times DRAFT</form>",
        "<form>STAMP<label>Up to {1|2} DRAFT</label></form>",
        "<form><div><p>Stock {1|2}</p>STAMP DRAFT</div></form>",
        '<form id="reply">STAMP<p>{Ann|Bob}</p>DRAFT</form>',
        "<form>STAMP<table><tr><td>Ash<td>{1|2}<td>DRAFT<tr><td>Elm<td><input></table></form>",
        '<form action="/7/{done|undo}"><p>{Open|Done}</p>DRAFT</form>',
        """<form hx-vals='"rev": {1|2}'><p>Version {1|2}</p>DRAFT</form>""",
        '<form>DRAFT<p>{1|2}</p><button name="next" value="{close|open}">Go</button></form>',
        '<form><p>{1|2}</p>DRAFT{<input name="id">|<input name="elements">}</form>',
        '<form><input name="reset"><input name="elements">STAMP DRAFT</form>',
        '<article><h1>{Ash|Elm}</h1><form action="/7/">STAMP DRAFT</form></article>',
        "<article><h1>{Ash|Elm}</h1><form>STAMP DRAFT</form></article>",
        "<{div|section}><h1>{Ash|Elm}</h1><form>STAMP DRAFT</form></{div|section}>",
        "<h1>{Ash|Elm}</h1>{|<div>}<form>STAMP DRAFT</form>{|</div>}",
        "<div><h1>{Ash|Elm}</h1><form>STAMP DRAFT</form></div><div><form><input></form></div>",
        "<form>DRAFT[[<p>{1|2}</p>STAMP]]</form>",
        '<form id="f">DRAFT</form>[[<p>{1|2}</p>{|<input form="f" name="new">}]]',
    ],
)
async def test_text_updates_around_a_held_form(page, html):
    await show(page, choose(html, 2))
    text, newest = await page.text_content("body"), await page.inner_html("body")
    await show(page, html)
    await page.fill("[name=note]", "hel")
    (data, *_), tag = await read_data(page), re.search("<form[^>]*", await page.content())[0]
    for _ in range(2):
        await update(page, html)
        assert await page.text_content("body") == text
        assert await is_stale(page)
    await page.keyboard.type("lo")
    assert (await read_data(page))[0] == data.replace("hel", "hello")
    assert tag in await page.content()

    await page.fill("[name=note]", "")
    await update(page, html)
    assert re.sub("<!--tidegate-html.*?>", "", await page.inner_html("body")) == newest


@pytest.mark.parametrize(
    "row",
    [
        '<li id="row-KEY"><b>NAME</b><form>STAMP DRAFT</form></li>',
        '<li><b>NAME</b><form action="/rows/KEY">STAMP DRAFT</form></li>',
        '<form><input type="hidden" name="row" value="KEY"><b>NAME</b>STAMP DRAFT</form>',
        '<div><a href="/rows/KEY"><b>NAME</b></a><form>STAMP DRAFT</form></div>',
    ],
)
async def test_only_the_edited_row_waits(page, row):
    def render(*names):
        rows = (
            row.replace("NAME", row_name).replace("KEY", str(ord(row_name[0])))
            for row_name in names
        )
        return f"<section>{''.join(rows)}</section>"

    await show(page, render("Ash", "Birch"))
    await page.locator("[name=note]").last.fill("draft")
    draft = (await read_data(page))[1]
    for sent in ["Cedar", "Ash", "Birch"], ["Elm", "Cedar", "Ash"], ["Fir"], []:
        await update(page, render(*sent))
        names = await page.locator("b").all_inner_texts()
        assert sorted(names) == sorted({*sent, "Birch"})
        for name, data in zip(names, await read_data(page), strict=True):
            assert data == draft if name == "Birch" else data.endswith("stamp=2&note=")
        assert await is_stale(page)


async def test_form_keeps_the_text_of_its_own_record(page):
    html = '<form><input type="hidden" name="row" value="{7|8}"><p>{Ash|Elm}</p>DRAFT</form>'
    await show(page, html)
    await page.fill("[name=note]", "x")
    await update(page, html)
    assert (await page.inner_text("p"), await read_data(page)) == ("Ash", ["row=7&note=x"])


async def test_new_text_and_token_do_not_make_a_form_stale(page):
    html = '<form><input type="hidden" name="csrf_token" value="{a|b}"><p>{1|2}</p>DRAFT</form>'
    await show(page, html)
    await page.fill("[name=note]", "x")
    await update(page, html)
    assert await read_data(page) == ["csrf_token=b&note=x"]
    assert not await is_stale(page)


@pytest.mark.parametrize("layout", ["<form>%s</form>", "<form>[[%s]]</form>"])
async def test_autosave_releases_a_form_and_keeps_the_focus(page, layout):
    html = layout % '<div>STAMP<input name="note" value="{|hel}"></div>'
    await show(page, html)
    await page.fill("[name=note]", "hel")
    await update(page, html)
    await page.keyboard.type("lo")
    assert await read_data(page) == ["stamp=2&note=hello"]
    assert not await is_stale(page)


@pytest.mark.parametrize(
    "response",
    [
        "<!-- no block -->",
        "<!--tidegate 0--><!--/tidegate-->",
        "<!--tidegate 0 other signature--><!--/tidegate-->",
    ],
)
async def test_losing_access_removes_an_edited_form(page, response):
    await show(page, "<form>DRAFT</form>")
    await page.fill("input", "x")
    await update(page, response)
    assert await read_data(page) == []


@pytest.mark.parametrize(
    ("boxes", "is_edit"),
    [
        ("<li>BOX name=ids value=7><li>BOX name=ids value=8>", False),
        ("<li>BOX name=ids value=ash><li>BOX name=ids value=elm>", False),
        ("<div>BOX name=ids value=7></div><div>BOX name=ids value=8></div>", False),
        ("<li>BOX name=ids value=7>", False),
        ("<div id=row-1>BOX name=ids value=1></div>", False),
        ("BOX id=select-all>", False),
        ("<li>BOX name=form-0-DELETE><li>BOX name=form-1-DELETE>", True),
        ("<li>BOX name=public value=1>", True),
        ("<li>BOX name=tags value=7><li>BOX name=tags value=8 checked>", True),
        ("<li>BOX name=tags value=7 id=id_tags_0><li>BOX name=tags value=8 id=id_tags_1>", True),
        ("BOX name=colors value=red>BOX name=colors value=blue>", True),
    ],
)
async def test_selection_is_no_edit(page, boxes, is_edit):
    html = f"<form>STAMP<ul>{boxes.replace('BOX', '<input type=checkbox')}</ul></form>"
    await show(page, html)
    await page.check("[type=checkbox]")
    await update(page, html)
    assert await page.input_value("[name=stamp]") == ("1" if is_edit else "2")
    assert await page.is_checked("[type=checkbox]")


async def test_defaults_of_the_browser_are_no_edit(page):
    html = """<form>STAMP<input type=range><input type=color><input type=date value=never>
        <input type=file><select size=2><option>a</select><select><option>a</select></form>"""
    await show(page, html)
    await update(page, html)
    assert await page.input_value("[name=stamp]") == "2"


@pytest.mark.parametrize("kind", ["editor", "file", "added row"])
async def test_other_edits_hold_a_form(page, kind):
    html = """<form>STAMP<input type=hidden name=form-TOTAL_FORMS value=1>
        <div contenteditable>Text</div><input type=file name=photo></form>"""
    await show(page, html)
    if kind == "editor":
        await page.fill("div", "Draft")
    elif kind == "file":
        await page.set_input_files("[type=file]", __file__)
    else:
        await page.evaluate("document.forms[0]['form-TOTAL_FORMS'].value++")
    await update(page, html)
    assert await page.input_value("[name=stamp]") == "1"


async def test_form_that_the_application_inserted_is_held(page):
    row = '<li id="row-7"><b>{Ash|Elm}</b><form>STAMP DRAFT</form></li>'
    await show(page, "<ul></ul>")
    await page.locator("ul").evaluate("(list, row) => list.innerHTML = row", choose(row, 1))
    await page.fill("[name=note]", "x")
    await update(page, f"<ul>{row}</ul>")
    assert (await page.inner_text("b"), await read_data(page)) == ("Elm", ["stamp=1&note=x"])


@pytest.mark.parametrize(
    ("card", "stays"),
    [
        ("<div><h2>NAME</h2><p>{4|5} orders</p><p>{1|2} late</p></div>", True),
        ("<div><p>{4|5} orders</p><h2>NAME</h2></div>", True),
        ("<div><h2>{4|5}</h2><span>NAME</span></div>", True),
        ('<article data-value="{4|5}"><h3>NAME</h3>{4|5}</article>', True),
        ('<li><div class="card-header"><a href="/all">NAME</a></div>{4|5}</li>', True),
        ("<div>NAME<table><tr><th>Open<td>{4|5}<tr><th>Late<td>{5|6}</table></div>", True),
        ("<div>NAME<p><b>{4|5}</b> today</p>{|<p>New</p>}<p><b>{1|2}</b> ever</p></div>", True),
        ("<div>NAME<p><b>{Tea|Jam}</b> latest</p><p><b>{Ham|Tea}</b> before</p></div>", True),
        ("<div><h2>Same</h2>NAME {4|5}</div>", False),
        ('<div data-order="{4|5}"><h2>NAME</h2></div>', False),
        ('<div><h2>NAME</h2><a href="/orders/{4|5}">Open</a></div>', False),
        ('<div><h2>NAME</h2><ul><li><a href="/orders/{4|5}">Open</a></ul></div>', False),
        ('<div><h2>NAME</h2><button name="remove" value="{4|5}">Remove</button></div>', False),
    ],
)
async def test_panel_keeps_its_elements(page, card, stays):
    html = "".join(card.replace("NAME", name) for name in ("Sales", "Stock"))
    await show(page, html)
    await page.evaluate("window.elements = [...document.body.querySelectorAll('*')]")
    await update(page, html)
    assert set(await page.evaluate("elements.map(element => element.isConnected)")) == {stays}
    assert "4" not in re.sub("<!--.*?>", "", await page.inner_html("body"))


@pytest.mark.parametrize(
    "html",
    [
        "{<div>|}FORM{</div>|}",
        "<main>{<section><div>|}FORM{</div></section>|}</main>",
        '{<div class="new">|}<div>FORM</div>{</div>|}',
        "{|<div>}<section>FORM</section>{|</div>}",
        "{|<fieldset disabled>}FORM{|</fieldset>}",
        "{|<fieldset disabled>}<div>FORM</div>{|</fieldset>}",
    ],
)
async def test_changed_wrapper_waits_for_an_edited_form(page, html):
    html = html.replace("FORM", "<h1>{Ash|Elm}</h1><form>STAMP DRAFT</form>")
    await show(page, html)
    await page.fill("[name=note]", "x")
    await page.evaluate("window.elements = [...document.querySelectorAll(':has(input)')]")
    for _ in range(2):
        await update(page, html)
        assert await read_data(page) == ["stamp=1&note=x"]
        assert await page.text_content("body") == "Elm "
        assert await page.evaluate(
            "elements.every(element => element.contains(document.activeElement))"
        )
    await page.fill("[name=note]", "")
    await update(page, html)
    shown = re.sub('<!--.*?>|=""', "", await page.inner_html("body"))
    assert shown == choose(html, 2)


@pytest.mark.parametrize("name", ["attributes", "contains"])
@pytest.mark.parametrize("layout", ["<form>%s</form>", "<form>[[%s]]</form>"])
async def test_field_may_hide_a_property_of_its_form(page, layout, name):
    html = layout % f"<p>{{1|2}}</p>STAMP DRAFT<input name={name}>"
    await show(page, html)
    await page.evaluate("document.forms[0].note.value = 'x'")
    await update(page, html)
    assert await page.text_content("body") == "2 "
    assert await read_data(page) == [f"stamp=1&note=x&{name}="]


async def test_two_edited_forms_outlast_their_wrapper(page):
    html = "{<div>|}<form id=a>STAMP DRAFT</form><form id=b>STAMP DRAFT</form>{</div>|}"
    await show(page, html)
    for name in "ab":
        await page.fill(f"#{name} [name=note]", name)
    for _ in range(2):
        await update(page, html)
        assert await read_data(page) == ["stamp=1&note=a", "stamp=1&note=b"]


ROW = '<li id="row-7"><b>{Ash|Elm}</b><button value="{close|open}">Go</button></li>'
EDITOR = '<li id="row-7"><input name="title"><button value="save">Save</button></li>'


async def swap_row(page, html):
    await page.locator("#row-7").evaluate("(row, html) => row.outerHTML = html", html)


@pytest.mark.parametrize("editor", [EDITOR, f"<form>{DRAFT}</form>"])
@pytest.mark.parametrize("response", ["<section><ul></ul></section>", "<p>No rows</p>"])
async def test_editor_outlives_its_record_until_it_is_closed(page, editor, response):
    await show(page, f"<section><ul>{ROW}</ul></section>")
    await swap_row(page, editor)
    await page.fill("input", "x")
    for _ in range(2):
        await update(page, response)
        assert await page.input_value("[data-tidegate-stale] input") == "x"
    await page.locator("[data-tidegate-stale]").evaluate("editor => editor.remove()")
    await update(page, response)
    assert re.sub("<!--.*?-->", "", await page.inner_html("body")) == response


@pytest.mark.parametrize("editor", [EDITOR, f"<form>{DRAFT}</form>"])
@pytest.mark.parametrize(
    ("response", "text"),
    [
        ("<!-- no block -->", ""),
        ("<!--tidegate 0 other signature--><ul></ul><!--/tidegate-->", ""),
        (f"<!--tidegate 0 other signature--><ul>{ROW}</ul><!--/tidegate-->", "ElmGo"),
    ],
)
async def test_losing_access_removes_an_editor(page, editor, response, text):
    await show(page, f"<ul>{ROW}</ul>")
    await swap_row(page, editor)
    await page.fill("input", "x")
    await update(page, response)
    assert await page.locator("input").count() == 0
    assert await page.text_content("body") == text


async def test_losing_access_to_an_inner_block_removes_its_editor(page):
    await show(page, f"[[<h1>Desk</h1><ul>[[{ROW}]]</ul>]]")
    await swap_row(page, EDITOR)
    await update(page, "[[<h1>Desk</h1><ul></ul>]]")
    assert await page.locator("input").count() == 0


async def test_appended_reply_box_is_no_editor(page):
    await show(page, f"<ul>{ROW}</ul>")
    await page.locator("li").evaluate(
        "(row, html) => row.insertAdjacentHTML('beforeend', html)", DRAFT
    )
    await page.fill("input", "x")
    await update(page, f"<ul>{ROW}</ul>")
    assert (await page.inner_text("b"), await page.input_value("input")) == ("Elm", "x")
    assert await page.locator("[data-tidegate-stale]").count() == 0


async def test_first_row_with_a_field_is_no_editor_of_the_placeholder(page):
    row = '<li id="row-7"><b>{Ash|Elm}</b>DRAFT</li>'
    await show(page, "<ul><li>No rows</li></ul>")
    await page.locator("ul").evaluate("(list, row) => list.innerHTML = row", choose(row, 1))
    await update(page, f"<ul>{row}</ul>")
    assert await page.locator("li").all_inner_texts() == ["Elm"]


async def test_row_behind_the_block_keeps_its_draft_when_the_server_sends_it(page):
    row = '<li id="row-7"><b>{Ash|Elm}</b>DRAFT</li>'
    await show(page, "<ul>[[]]</ul>")
    append = "(list, html) => list.insertAdjacentHTML('beforeend', html)"
    await page.locator("ul").evaluate(append, choose(row, 1))
    await page.fill("input", "hel")
    await update(page, f"<ul>[[{row}]]</ul>")
    await page.keyboard.type("lo")
    assert (await page.inner_text("b"), await page.input_value("input")) == ("Elm", "hello")


@pytest.mark.parametrize(
    ("layout", "copy", "count"),
    [
        ("<ul>[[ROW]]</ul>", "ROW", 1),
        ("[[{<p>No rows</p>|<ul>ROW</ul>}]]", "ROW", 1),
        ("<ul>[[ROW]]</ul>", '<li id="row-7" style="position: fixed"></li>', 2),
        ("<ul>[[ROW]]</ul>", "<dialog>ROW</dialog>", 2),
        ("<ul>[[ROW]][[ROW]]</ul>", "", 2),
    ],
    ids=["copy", "in a new list", "dragged", "modal", "other block"],
)
async def test_only_a_copy_beside_a_row_goes(page, layout, copy, count):
    html = choose(layout, 2).replace("ROW", ROW)
    await show(page, layout.replace("ROW", ""))
    await update(page, html)
    await insert(page, choose(copy.replace("ROW", ROW), 1))
    await update(page, html)
    assert await page.locator("[id=row-7]").count() == count


async def insert(page, html, position="beforeend"):
    script = "(list, [position, html]) => list.insertAdjacentHTML(position, html)"
    await page.locator("ul").evaluate(script, [position, html])


def render_rows(ids, names):
    rows = zip(ids, names.split(), strict=True)
    return "".join(f'<li id="{row_id}">{name}</li>' for row_id, name in rows)


@pytest.mark.parametrize(
    ("layout", "names"),
    [
        ("<ul>[[ROWS]]</ul>", "ash elm"),
        ("<ul>[[ROWS]]</ul>", "box yew"),
        ("<ul>[[ROWS]]</ul>", "yew ash"),
        ("[[<ul>ROWS</ul>]]", "ash elm"),
        ("[[<ul>ROWS</ul>]]", "box yew"),
    ],
)
@pytest.mark.parametrize(
    "ids", [("", "last"), ("row-1", "row-2"), ("row", "row"), ("", "")], ids="/".join
)
async def test_loaded_rows_stay_in_order_if_each_page_has_the_same_ids(page, layout, names, ids):
    await show(page, layout.replace("ROWS", render_rows(ids, "ash elm")))
    await insert(page, render_rows(ids, "fir oak"))
    for _ in range(2):
        await update(page, layout.replace("ROWS", render_rows(ids, names)))
        assert await page.locator("li").all_inner_texts() == [*names.split(), "fir", "oak"]


@pytest.mark.parametrize("layout", ["<ul>[[ROWS]]</ul>", "[[<ul>ROWS</ul>]]"])
@pytest.mark.parametrize(
    ("ids", "loaded"),
    [
        (["row-1", "row-2"], "fir oak"),
        (["row-1", "row-2"], "fir"),
        (["row-50", "row-60"], "fir oak"),
    ],
    ids=["a page", "a page of one row", "no counter"],
)
async def test_loaded_rows_with_the_ids_of_new_rows_stay(page, layout, ids, loaded):
    def render(names):
        return render_rows(ids[: len(names.split())], names)

    await show(page, layout.replace("ROWS", ""))
    await update(page, layout.replace("ROWS", render("ash elm")))
    await insert(page, render(loaded))
    for names in "ash elm", "ash", "ash yew":
        await update(page, layout.replace("ROWS", render(names)))
        assert await page.locator("li").all_inner_texts() == f"{names} {loaded}".split()


@pytest.mark.parametrize("row_id", ["task-9c1e4b7a-52d3-4f68-a0b7-3e8d2c6f95a4", "list-1-task-7"])
async def test_an_older_copy_from_a_post_goes(page, row_id):
    html = f"<ul>[[{render_rows([row_id], 'elm')}]]</ul>"
    await show(page, "<ul>[[]]</ul>")
    await update(page, html)
    await insert(page, render_rows([row_id], "ash"))
    await update(page, html)
    assert await page.locator("li").all_inner_texts() == ["elm"]


@pytest.mark.parametrize("first_names", ["", "ash elm"], ids=["new rows", "old rows"])
async def test_an_editor_stays_if_all_rows_have_the_same_id(page, first_names):
    first_rows = render_rows(["row"] * len(first_names.split()), first_names)
    html = f"<ul>[[{render_rows(['row', 'row'], 'ash yew')}]]</ul>"
    await show(page, f"<ul>[[{first_rows}]]</ul>")
    await update(page, html)
    editor = EDITOR.replace("row-7", "row")
    await page.locator("li").first.evaluate("(row, html) => row.outerHTML = html", editor)
    await update(page, html)
    assert await page.locator("li").all_inner_texts() == ["Save", "yew"]


async def test_a_carousel_keeps_its_clones_at_both_ends(page):
    html = f"<ul>[[{render_rows(['slide-7', 'slide-8'], '{ash|yew} elm')}]]</ul>"
    await show(page, html)
    await insert(page, render_rows(["slide-8"], "elm"), "afterbegin")
    await insert(page, render_rows(["slide-7"], "ash"))
    await update(page, html)
    assert await page.locator("li").all_inner_texts() == ["elm", "yew", "elm", "ash"]


@pytest.mark.parametrize("row", ['<p id="">{Ash|Elm}</p>', '{|<p id="">Elm</p>}'])
async def test_an_empty_id_moves_nothing_into_the_block(page, row):
    html = f'<main><h2>Top</h2>[[{row}]]<h2 id="">End</h2></main>'
    await show(page, html)
    await update(page, html)
    assert await page.locator("main > *").all_inner_texts() == ["Top", "Elm", "End"]


async def test_drawn_icon_goes_when_the_server_changes_it(page):
    draw = """icons => icons.forEach((icon) => {
        icon.outerHTML = `<svg class="${icon.className}"></svg>`;
    })"""
    html = '<p><i class="gear"></i><i class="{clock|tick}"></i> Export {<i class="stop"></i>|}</p>'
    await show(page, html)
    await page.locator("i").evaluate_all(draw)
    await page.evaluate("window.gear = document.querySelector('.gear')")
    await update(page, html)
    read = "all => all.map(icon => `${icon.localName}.${icon.classList}`)"
    assert await page.locator("p > *").evaluate_all(read) == ["svg.gear", "i.tick"]
    assert await page.evaluate("gear.isConnected")


async def test_editor_in_a_form_around_the_list(page):
    other = '<li id="row-8"><b>{Fir|Yew}</b></li>'
    html = f"<form><ul>{ROW}{other}</ul></form>"
    await show(page, html)
    await swap_row(page, EDITOR)
    await page.fill("input", "x")
    await update(page, html)
    assert await page.text_content("body") == "SaveYew"
    assert (await read_data(page), await page.get_attribute("button", "value")) == (
        ["title=x"],
        "save",
    )
    await swap_row(page, choose(ROW, 2))
    await update(page, html)
    assert await page.text_content("body") == "ElmGoYew"
    assert await page.locator("[data-tidegate-stale]").count() == 0
