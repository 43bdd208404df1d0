// One client. It shows the orders that `follow` loads, and keeps the events for its tally.

import { follow } from "/live/client.js";

const VISIBLE_ROWS = 7;

const count = (number, noun) => `${number}\u00a0${noun}${number === 1 ? "" : "s"}`;

export function element(tag, className, textContent) {
  return Object.assign(document.createElement(tag), { className, textContent });
}

export async function request(path, method = "GET") {
  const response = await fetch(path, { method, signal: AbortSignal.timeout(30_000) });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

export function showOrder(section, order) {
  const row = element("li", "", "");
  row.dataset.id = order.id;
  row.append(
    element("code", "", order.reference),
    element("span", "", `${order.quantity} × ${order.item}`),
    element("small", "", ""),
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
// events arrived before the table was read, so they must be in it. Every order after `start` must
// have an event.
function audit(events, table, settled, start) {
  const tally = { received: 0, gaps: 0, duplicates: 0, uncommitted: 0 };
  const seen = new Set();
  let last = events.length ? Math.min(start, events[0].id - 1) : start;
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
  #loaded = 0; // the id of the newest order shown
  #arrivals = new Map(); // how each order's event arrived: "live" or "replayed"
  #start = Infinity; // the newest order of the first load after a stream opened
  #follower = null; // null while the user keeps this client offline
  #cursor = ""; // `follow` resumes by itself; this is for the Reconnect button

  constructor(name, onChange) {
    this.onChange = onChange;
    this.section = document.querySelector("#pane").content.firstElementChild.cloneNode(true);
    this.section.querySelector("h2").textContent = name;
    this.button = this.section.querySelector("button");
    this.button.onclick = () => (this.#follower ? this.disconnect() : this.connect());
    document.querySelector("main").append(this.section);
    this.connect();
  }

  connect() {
    let replaying = false;
    this.#follower = follow("/live", {
      load: () => this.#load(),
      onData: (orders) => this.#show(orders),
      minInterval: 100,
      // The remaining options only feed the status, the badges and the tally.
      lastEventId: this.#cursor,
      onStatus: (status) => status === "reconnecting" && showStatus(this.section, status),
      onControl: ({ type, data, cursor }) => {
        if (type === "replay_complete") replaying = false;
        if (type !== "stream_open") return;
        replaying = Boolean(this.#cursor);
        this.#cursor ||= cursor;
        showStatus(this.section, "live", `live on ${data.node}`);
      },
      onEvent: ({ type, data, cursor }) => {
        this.#cursor = cursor;
        if (type !== "order.created") return;
        this.events.push(data);
        this.#arrivals.set(data.id, replaying ? "replayed" : "live");
        this.#update();
      },
    });
    showStatus(this.section, "connecting");
    this.button.textContent = "Drop connection";
  }

  disconnect() {
    this.#follower.close();
    this.#follower = null;
    showStatus(this.section, "offline");
    this.button.textContent = "Reconnect";
  }

  check(table, settled) {
    const { received, gaps, duplicates, uncommitted } = audit(this.events, table, settled, this.#start);
    const shown = Math.min(this.#loaded, table.length);
    const tally = this.section.querySelector(".tally");
    tally.firstElementChild.textContent = `${shown} of ${table.length} orders`;
    tally.lastElementChild.textContent =
      `${count(received, "event")}, ${count(gaps, "gap")}, ${count(duplicates, "duplicate")}` +
      (uncommitted ? `, ${uncommitted} uncommitted` : "");
    const progress = shown < table.length ? "behind" : "complete";
    tally.dataset.result = gaps || duplicates || uncommitted ? "wrong" : progress;
  }

  // Orders never change, so it loads only the new ones.
  async #load() {
    const isFirst = this.#cursor && this.#start === Infinity;
    const after = this.#loaded;
    const { orders } = await request(`orders/after/${after}`);
    if (isFirst) this.#start = after + orders.length;
    return orders;
  }

  #show(orders) {
    for (const order of orders.slice(-VISIBLE_ROWS)) showOrder(this.section, order);
    this.#loaded += orders.length;
    this.#update();
  }

  // An order's event and its row arrive in either order.
  #update() {
    for (const row of this.section.querySelectorAll("li")) {
      row.dataset.event = this.#arrivals.get(Number(row.dataset.id)) ?? "none";
      if (row.dataset.event === "replayed") row.lastChild.textContent = "replayed";
    }
    this.onChange();
  }
}
