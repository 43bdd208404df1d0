// Elements, tables and formatting. Server data only ever becomes text nodes.
const MAX_CELL_LENGTH = 2000;
const decimal = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });

export const byId = (id) => document.getElementById(id);

export function element(tag, properties, ...children) {
  const created = Object.assign(document.createElement(tag), properties);
  created.append(...children);
  return created;
}

/** Skips unchanged text, which keeps the selection and does not repeat announcements. */
export function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

export const formatNumber = (n) => (n == null ? "–" : decimal.format(n < 100 ? n : Math.round(n)));
export const formatTime = (ms) => new Date(ms).toTimeString().slice(0, 8);

export function formatDuration(seconds) {
  const units = Object.entries({ d: 86_400, h: 3600, min: 60 });
  const [unit, size] = units.find(([, size]) => seconds >= 2 * size) ?? ["s", 1];
  return `${Math.max(0, Math.floor(seconds / size))} ${unit}`;
}

let noticeTimer;

/** Runs a user's action and shows the message that it returns or throws. */
export async function runAction(action) {
  const notice = byId("notice");
  try {
    notice.value = (await action()) ?? "";
  } catch (error) {
    notice.value = `Failed: ${error.message}`;
  }
  clearTimeout(noticeTimer);
  noticeTimer = setTimeout(() => notice.replaceChildren(), 8000);
}

export const button = (label, action) =>
  element("button", { onclick: () => runAction(action) }, label);

/** A table with empty and error states. Updates keep unchanged cells, and so the keyboard focus. */
export class Table {
  #body = element("tbody");
  #caption = element("p");
  #error = element("p", { className: "error", role: "alert" });
  #empty = element("p", { className: "empty" }, "Loading…");
  #scroll = element("div", { className: "scroll", role: "group", tabIndex: 0, hidden: true });
  #previous = button("Previous", () => this.#turnTo(this.#cursors.slice(0, -1)));
  #next = button("Next", () => this.#turnTo(this.#nextCursors));
  #pager = element("div", { className: "row", hidden: true }, this.#previous, this.#next);
  #rows = new Map();
  #cursors = [];
  #nextCursors;
  #classes;
  #load;
  #loading;

  /** `columns` maps headings to CSS classes. `load(after)` fetches a page for `show`. */
  constructor(id, columns, load) {
    const headings = Object.entries(columns).map(([text, className]) =>
      element("th", { className }, text),
    );
    const head = element("thead", {}, element("tr", {}, ...headings));
    this.#classes = Object.values(columns);
    this.#load = load;
    this.#scroll.ariaLabel = byId(id).querySelector("h2").textContent;
    this.#scroll.append(element("table", {}, head, this.#body));
    byId(id).append(this.#caption, this.#error, this.#scroll, this.#empty, this.#pager);
  }

  /** Each row is a unique key followed by its cells. */
  show({ rows = [], empty = "", caption = "", error = "", next }) {
    const old = this.#rows;
    this.#rows = new Map(rows.map(([key]) => [key, old.get(key) ?? element("tr")]));
    for (const [key, row] of old) if (!this.#rows.has(key)) row.remove();
    for (const [index, [key, ...values]] of rows.entries()) {
      const row = this.#rows.get(key);
      this.#fill(row, values);
      const current = this.#body.rows[index];
      if (current !== row) this.#body.insertBefore(row, current);
    }
    setText(this.#caption, caption);
    setText(this.#error, error);
    setText(this.#empty, rows.length || error ? "" : empty);
    this.#scroll.hidden = !rows.length;
    this.#nextCursors = [...this.#cursors, next];
    this.#next.hidden = !next;
    this.#previous.hidden = !this.#cursors.length;
    this.#pager.hidden = this.#next.hidden && this.#previous.hidden;
  }

  /** Returns to the first page and ignores a pending request. */
  reset() {
    this.#cursors = [];
    this.#loading = null;
  }

  async reload() {
    const loading = this.#load(this.#cursors.at(-1)).catch(({ message }) => ({ error: message }));
    this.#loading = loading;
    const page = await loading;
    if (this.#loading !== loading) return;
    this.#loading = null;
    this.show(page);
  }

  /** Reloads unless a request is pending. */
  poll() {
    if (!this.#loading) this.reload();
  }

  #turnTo(cursors) {
    this.#cursors = cursors;
    return this.reload();
  }

  #fill(row, values) {
    for (const [index, value] of values.entries()) {
      const cell = row.cells[index] ?? row.insertCell();
      cell.className = this.#classes[index];
      if (value instanceof Node) {
        if (!value.isEqualNode(cell.firstChild)) cell.replaceChildren(value);
      } else {
        const text = typeof value === "string" ? value : formatNumber(value);
        setText(cell, text.length > MAX_CELL_LENGTH ? `${text.slice(0, MAX_CELL_LENGTH)}…` : text);
      }
    }
  }
}
