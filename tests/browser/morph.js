// Drives the merge without a server. test_morph.py bundles it.
import { attach, morph } from "../../js/src/merge/morph.ts";
import { parseTrees, readTrees } from "../../js/src/merge/tree.ts";

/** Shows `html`, runs `script` before the baseline is read, and returns a function that updates. */
function show(html, script = () => {}) {
  const root = document.createElement("main");
  document.body.replaceChildren(root);
  root.innerHTML = html;
  script(root);
  let trees = parseTrees(html, root);
  attach(trees, { parent: root });
  return (next) => {
    const { body } = new DOMParser().parseFromString(`<body>${next}`, "text/html");
    const [olds, changes] = [trees, { added: [], retargeted: [], current: new Set() }];
    trees = readTrees(body.childNodes);
    morph({ parent: root }, olds, trees, changes);
    return changes.added;
  };
}

const STYLES = {
  id: (n, body) => `<li id="row-${n}" CLASS>${body}</li>`,
  link: (n, body) => `<li CLASS><a href="/rows/${n}">Open</a>${body}</li>`,
  button: (n, body) => `<div CLASS>${body}<button name="remove" value="${n}">Remove</button></div>`,
  data: (n, body) => `<div data-row-id="${n}" CLASS>${body}</div>`,
  handler: (n, body) => `<li CLASS>${body}<button onclick="remove(${n})">Remove</button></li>`,
  form: (n, body, _, token) =>
    `<li CLASS><form action="/rows/${n}/"><input type="hidden" name="csrfmiddlewaretoken" value="${token}">${body}</form></li>`,
  // Nothing reliable identifies a changed row of these.
  text: (_, body) => `<li CLASS>${body}</li>`,
  counter: (n, body, index) => `<li id="row-${index}" CLASS>${body}<a href="/rows/${n}">Open</a></li>`,
  author: (n, body) => `<li CLASS><a href="/users/${n % 3}">User</a>${body}<a href="/rows/${n}">Open</a></li>`,
};
const DOUBTFUL = ["text", "counter"];

/** Applies random responses with random script changes in between. Throws on a wrong page. */
function runRandom(seed, steps) {
  let state = seed;
  function random(limit) {
    state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
    return Math.floor((state / 2 ** 32) * limit);
  }
  const style = Object.keys(STYLES)[seed % Object.keys(STYLES).length];
  let count = 100;
  const createRow = () => ({ n: ++count, version: 0, done: !random(3), badge: !random(3), script: {} });
  let rows = Array.from({ length: random(5) }, createRow);

  function render() {
    const items = rows.map(({ n, version, done, badge }, index) => {
      const body = `<b title="v${version}">Row ${n}</b> <em>v${version}</em>${badge ? "<i>New</i>" : ""} <input name="note">`;
      const html = STYLES[style](n, body, index, random(1e9));
      return html.replace("CLASS", `class="row${done ? " done" : ""}"`);
    });
    return `<h1>${rows.length} rows</h1><section><ul>\n${items.join("\n")}\n</ul><textarea></textarea></section>`;
  }
  // Each is applied to the page and, if the server has not overwritten it, to the expected page.
  const CHANGES = {
    open: (row) => row.classList.add("open"),
    attribute: (row) => row.querySelector("b").setAttribute("aria-expanded", "true"),
    style: (row) => row.querySelector("input").style.setProperty("color", "red"),
    node: (row) => row.querySelector("b").after(document.createElement("u")),
    title: (row) => row.querySelector("b").setAttribute("title", "script"),
    text: (row) => row.querySelector("em").replaceChildren("just now"),
    removal: (row) => row.querySelector("i")?.remove(),
    draft: (row) => Object.assign(row.querySelector("input[name=note]"), { value: "draft" }),
  };
  function runScripts(root) {
    root.querySelectorAll(".row").forEach((element, index) => {
      const name = Object.keys(CHANGES)[random(16)];
      if (!name || rows[index].script[name]) return;
      CHANGES[name](element);
      rows[index].script[name] = true;
    });
  }
  function describe(node) {
    if (!node.tagName) return node.data;
    const read = (name) => (name === "class" ? [...node.classList].sort() : node.getAttribute(name));
    const attributes = node.getAttributeNames().sort().map((name) => `${name}=${read(name)}`);
    return `<${node.tagName} ${attributes} ${node.value ?? ""}>${[...node.childNodes].map(describe).join("")}</>`;
  }

  let html = render();
  const update = show(html, runScripts);
  const root = document.querySelector("main");
  const draft = root.querySelector("textarea");
  const owners = new WeakMap();
  const history = [html];
  function check(condition, problem) {
    if (!condition) throw new Error(`Seed ${seed}: ${problem}\n${history.slice(-2).join("\n\n")}`);
  }
  for (let step = 0; step <= steps; step++) {
    root.querySelectorAll(".row").forEach((element, index) => {
      const row = rows[index];
      for (const part of [element, ...element.querySelectorAll("*")]) {
        check((owners.get(part) ?? row.n) === row.n, `${part.outerHTML} stood for ${owners.get(part)}`);
        owners.set(part, row.n);
      }
      if (row.element && row.element !== element) {
        const isUnchanged = style === "text" && !row.changed;
        check(DOUBTFUL.includes(style) && !isUnchanged, `row ${row.n} lost its element`);
        row.script = {};
      }
      Object.assign(row, { element, changed: false });
    });
    const expected = document.createElement("main");
    expected.innerHTML = html;
    expected.querySelectorAll(".row").forEach((element, index) => {
      for (const name of Object.keys(rows[index].script)) CHANGES[name](element);
    });
    check(describe(root) === describe(expected), `${describe(root)}\nis not\n${describe(expected)}`);
    check(draft.isConnected, "the draft beside the list was replaced");

    runScripts(root);
    for (let writes = random(4); writes >= 0; writes--) {
      const [row, place] = [rows[random(rows.length)], random(rows.length + 1)];
      const kind = row ? random(6) : 0;
      if (kind === 0) rows.splice(place, 0, createRow());
      if (kind === 1 || kind === 2) rows = rows.filter((other) => other !== row);
      if (kind === 2) rows.splice(place, 0, row);
      if (kind === 3) {
        row.version++;
        delete row.script.title;
        delete row.script.text;
      }
      if (kind === 4 && !row.changed) {
        row.badge = !row.badge;
        delete row.script.removal;
      }
      if (kind === 5) row.done = !row.done;
      if (kind > 2) row.changed = true;
    }
    html = render();
    history.push(html);
    update(html);
  }
}

Object.assign(window, { show, runRandom });
