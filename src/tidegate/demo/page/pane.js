// One SSE client. It never filters or reorders events, so any delivery fault shows in its tally.

const VISIBLE_ROWS = 7;

export function element(tag, className, textContent) {
  return Object.assign(document.createElement(tag), { className, textContent });
}

export function showOrder(section, order, badge = "") {
  const row = element("li", "", "");
  row.append(
    element("code", "", order.reference),
    element("span", "", `${order.quantity} × ${order.item}`),
    element("small", "", badge),
  );
  const list = section.querySelector("ol");
  list.prepend(row);
  list.children[VISIBLE_ROWS]?.remove();
}

export function showStatus(section, state, text = state) {
  section.dataset.state = state;
  section.querySelector(".status").textContent = text;
}

// Compares events, in arrival order, with the table, whose ids count from 1. The first `settled`
// events arrived before the table was read, so they must be in it.
export function audit(events, table, settled) {
  const tally = { received: 0, gaps: 0, duplicates: 0, uncommitted: 0 };
  const seen = new Set();
  let last = 0;
  events.forEach(({ id, reference }, index) => {
    if (table[id - 1]?.reference !== reference) {
      if (index < settled) tally.uncommitted++;
    } else if (seen.has(id)) {
      tally.duplicates++;
    } else {
      seen.add(id);
      tally.received++;
      if (id > last + 1) tally.gaps++;
      last = Math.max(last, id);
    }
  });
  return tally;
}

export class Pane {
  events = [];
  #source = null;
  #cursor = "";

  constructor(name, onOrder) {
    this.onOrder = onOrder;
    this.section = document.querySelector("#pane").content.firstElementChild.cloneNode(true);
    this.section.querySelector("h2").textContent = name;
    this.button = this.section.querySelector("button");
    this.button.onclick = () => (this.#source ? this.disconnect() : this.connect());
    document.querySelector("main").append(this.section);
    this.connect();
  }

  connect() {
    const start = this.#cursor ? { lastEventId: this.#cursor } : { from: "beginning" };
    const query = new URLSearchParams({ channel: "shop:orders", ...start });
    const source = (this.#source = new EventSource(`live/v1/stream?${query}`));
    const on = (type, handle) =>
      source.addEventListener(type, (event) => {
        handle(JSON.parse(event.data).data);
        this.#cursor = event.lastEventId || this.#cursor;
      });
    let resuming = false;
    on("stream_open", ({ node }) => {
      resuming = Boolean(this.#cursor);
      showStatus(this.section, "live", `live on ${node}`);
    });
    on("replay_complete", () => (resuming = false));
    on("state_resync_required", ({ reason }) => showStatus(this.section, "offline", reason));
    on("demo.order_placed", (order) => {
      this.events.push(order);
      showOrder(this.section, order, resuming ? "replayed" : "");
      this.onOrder();
    });
    source.onerror = () => {
      showStatus(this.section, "reconnecting");
      // EventSource retries by itself, unless the browser considers the error final.
      if (source.readyState === EventSource.CLOSED) {
        setTimeout(() => this.#source === source && this.connect(), 1000);
      }
    };
    showStatus(this.section, "connecting");
    this.button.textContent = "Drop connection";
  }

  disconnect() {
    this.#source?.close();
    this.#source = null;
    showStatus(this.section, "offline");
    this.button.textContent = "Reconnect";
  }

  check(table, settled) {
    const { received, gaps, duplicates, uncommitted } = audit(this.events, table, settled);
    const tally = this.section.querySelector(".tally");
    tally.firstElementChild.textContent = `${received} of ${table.length} received,`;
    tally.lastElementChild.textContent =
      `${gaps} gaps, ${duplicates} duplicates` + (uncommitted ? `, ${uncommitted} uncommitted` : "");
    const progress = received < table.length ? "behind" : "complete";
    tally.dataset.result = gaps || duplicates || uncommitted ? "wrong" : progress;
  }
}
