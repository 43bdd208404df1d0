// Refreshes whole pages without a server. test_forms.py bundles it.
import { loadBaselines } from "../../js/src/blocks/baseline.ts";
import { watchEditors } from "../../js/src/merge/edits.ts";
import { updateBlocks } from "../../js/src/blocks/update.ts";

/** [[ and ]] stand for the markers of a block. Without them, all of the HTML is one. */
function addMarkers(html) {
  let tag = 0;
  return (html.includes("[[") || html.includes("<!--") ? html : `[[${html}]]`)
    .replaceAll("[[", () => `<!--tidegate ${tag++} news signature-->`)
    .replaceAll("]]", "<!--/tidegate-->");
}

const parse = (html) => new DOMParser().parseFromString(`<body>${addMarkers(html)}`, "text/html");

async function show(html) {
  document.body.innerHTML = addMarkers(html);
  await loadBaselines();
}

async function update(html) {
  await loadBaselines();
  updateBlocks(parse(html));
}

const OPTIONS = [1, 2, 3, 4];
const FIELDS = [
  (named, value) => `<input ${named} value="${value}">`,
  (named, value) => `<input type="range" ${named} value="${value}">`,
  (named, value) => `<textarea ${named}>Text ${value}</textarea>`,
  (named, value) => `<input type="checkbox" ${named} ${value % 2 ? "checked" : ""}>`,
  (named, value) => `<input type="hidden" ${named} value="${value}">`,
  (named, value) => `<input ${named} value="fixed" ${value % 2 ? "disabled" : ""}>`,
  (named, value) => `<fieldset ${value % 2 ? "disabled" : ""}><input ${named}></fieldset>`,
  (named, value) => OPTIONS.map((n) => `<input type="radio" ${named.replace(/id="\S+/, "")} value="${n}" ${n === value ? "checked" : ""}>`).join(""),
  ...["", "multiple"].map((multiple) => (named, value) =>
    `<select ${named} ${multiple}>${OPTIONS.map((n) => `<option ${n === 2 ? "selected" : ""}>${n + value}`).join("")}</select>`),
];
const LISTS = [
  (rows) => rows.map(({ title, html }) => `<b>${title}</b>${html}`).join("\n"),
  (rows) => rows.map(({ title, html }) => `<div><b>${title}</b>${html}</div>`).join("\n"),
  (rows) => rows.map(({ title, html }, n) => `<div id="form-${n}"><b>${title}</b>${html}</div>`).join(""),
  (rows) => `<ul>${rows.map(({ key, title, html }) => `<li id="row-${key}"><b>${title}</b>${html}</li>`).join("")}</ul>`,
  (rows) => `<table>${rows.map(({ key, title, html }) => `<tr><th><a href="/rows/${key}"><b>${title}</b></a><td>${html}`).join("")}</table>`,
];
const PAGES = [
  (text, head, rows) => `${text}<form method="post">${head}${rows}</form>`,
  (text, head, rows, n) => `<article class="state-${n}">${text}<div><form id="f" action="/save/${n}">${head}${rows}</form></div></article>`,
  (text, head, rows, n) => `<div id="panel-${"abc"[n]}">${text}<form action="/save">${head}${rows}</form></div>`,
  (text, head, rows) => `<form>[[${text}${head}${rows}]]</form>`,
  (text, head, rows) => `<form>[[${head}]]<div>[[${rows}]]</div></form>[[${text}]]`,
  (text, head, rows) => `[[${text}<form>${head}[[${rows}]]</form>]]`,
  (text, head, rows) => `[[<form id="f">${head}</form>]][[${text}${rows.replaceAll(" name=", ' form="f" name=')}]]`,
];

/** Edits a form between random refreshes. Throws if it differs from a twin that has none. */
async function runTwins(seed, steps) {
  let state = Math.imul(seed, 2654435761);
  function random(limit) {
    state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
    return Math.floor((state / 2 ** 32) * limit);
  }
  const pick = (items) => items[random(items.length)];
  const [layOut, list, isFormset] = [pick(PAGES), pick(LISTS), random(3) > 0];
  const fields = [FIELDS[0], pick(FIELDS), pick(FIELDS)];
  let [count, version] = [100, 0];
  const createRow = () => ({ key: ++count, values: fields.map(() => pick(OPTIONS)) });
  const rows = Array.from({ length: random(4) }, createRow);

  function render() {
    const all = isFormset ? [...rows, { key: "", values: ["", 0, 0] }] : rows;
    const items = all.map(({ key, values }, index) => {
      const prefix = isFormset ? `form-${index}-` : `row${key}_`;
      const name = (suffix) => `name="${prefix}${suffix}" id="id_${prefix}${suffix}"`;
      const html = fields.map((field, n) => field(name("abc"[n]), values[n])).join(" ");
      const own = `<input type="hidden" ${name("id")} value="${key}"><input type="checkbox" ${name("DELETE")}>`;
      return { key, title: key ? `Row ${key}` : "New", html: html + (isFormset ? own : "") };
    });
    const head = `<input type="hidden" name="csrfmiddlewaretoken" value="t${version}">
      <input type="hidden" name="stamp" value="${version}"><h2>Inside ${version}</h2>
      <input type="hidden" name="form-TOTAL_FORMS" value="${all.length}">
      <input name="title" value="Title ${version}">${random(2) ? '<input name="extra">' : ""}`;
    return layOut(`<h1>Outside ${version}</h1>`, head, list(items), random(3));
  }
  function write() {
    const kind = rows.length ? random(4) : 0;
    const moved = kind === 1 || kind === 2 ? rows.splice(random(rows.length), 1)[0] : createRow();
    if (kind < 2) rows.splice(random(rows.length + 1), 0, moved);
    if (kind === 3) pick(rows).values[random(3)] = pick(OPTIONS);
  }
  const listVisible = (page) => [...page.querySelectorAll("input:not([type=hidden], :checked), select, textarea")];
  /** Never restores a default, which would release the form. */
  function edit(field) {
    if (field.options) field.selectedIndex = 3;
    else if (/checkbox|radio/.test(field.type)) field.checked = true;
    else field.value = 50 + version;
  }
  function describe(page) {
    const data = [...new FormData(page.forms[0])].filter(([name]) => !name.startsWith("csrf"));
    const layout = [...page.querySelectorAll("b, [name]")].map((field) => field.name ?? field.textContent);
    return `${page.forms.length} ${page.forms[0].getAttribute("action")} ${data.join(" ")}\n${layout}`;
  }
  const history = [render()];
  function check(actual, expected) {
    if (actual !== expected) throw new Error(`Seed ${seed}:\n${actual}\nis not\n${expected}\n\n${history.slice(-2).join("\n\n")}`);
  }

  await show(history[0]);
  /** Set from the first edit until a reset: the twin, and the elements that must stay. */
  let twin, kept;
  for (let step = 0; step < steps; step++) {
    const index = random(2 * listVisible(document).length);
    const field = listVisible(document)[index];
    if (twin && !random(5)) {
      document.forms[0].reset();
      twin = undefined;
    } else if (field && !field.defaultChecked) {
      twin ??= parse(history.at(-1));
      for (const page of [document, twin]) edit(listVisible(page)[index]);
      kept = [...document.body.querySelectorAll("[name], :has([name])")];
    }
    for (let writes = random(4); writes > 0; writes--) write();
    version++;
    history.push(render());
    await update(history.at(-1));
    const [form] = document.forms;
    check(describe(document), describe(twin ?? parse(history.at(-1))));
    check(form.hasAttribute("data-tidegate-stale"), !!twin);
    check(form.csrfmiddlewaretoken.value, `t${version}`);
    check(document.querySelector("h1").textContent, `Outside ${version}`);
    // A form with another record's action keeps its text too.
    if (!/\d/.test(form.getAttribute("action"))) check(document.querySelector("h2").textContent, `Inside ${version}`);
    if (twin) check(kept.find((node) => !node.isConnected)?.outerHTML, undefined);
  }
}

watchEditors();
Object.assign(window, { show, update, runTwins });
