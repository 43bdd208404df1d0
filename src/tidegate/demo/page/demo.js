// The buttons, and the copy of the orders table that the panes are checked against.

import { Pane, element, request, showOrder, showStatus } from "./pane.js";

const $ = (selector) => document.querySelector(selector);
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const notify = (text) => ($("#notice").textContent = text);

const table = [];
let run = null;
let refresh = () => {};
const panes = ["A", "B", "C"].map((name) => new Pane(`Client ${name}`, () => refresh()));

async function act(path, describe) {
  try {
    const order = await request(path, "POST");
    if (describe) notify(describe(order));
    refresh();
  } catch (error) {
    if (describe) notify(error.name === "Error" ? error.message : "The server is not responding.");
  }
}

function showSetup({ database, nodes }) {
  const cluster = nodes.length > 1;
  const layout = cluster ? `Redis · ${nodes.length} nodes` : "1 node";
  $("#setup").textContent = `${database === "sqlite" ? "SQLite" : "PostgreSQL"} · ${layout}`;
  for (const node of nodes) {
    const button = element("button", "danger", `kill -9 ${cluster ? node : "the server"}`);
    button.onclick = () =>
      act(`kill/${node}`, ({ reference, pid }) =>
        `Committed ${reference}, then killed process ${pid} and started a new one.`);
    $("#actions label").before(button);
  }
}

async function readTable() {
  const settled = panes.map((pane) => pane.events.length);
  const state = await request(`orders/after/${table.length}`);
  if (run === null) showSetup(state);
  run ??= state.run;
  if (run !== state.run) return location.reload();
  for (const order of state.orders) {
    table.push(order);
    showOrder($("#table"), order);
  }
  $("#table strong").textContent = `${table.length} committed`;
  showStatus($("#table"), "live", "current");
  panes.forEach((pane, index) => pane.check(table, settled[index]));
}

async function pollTable() {
  for (;;) {
    const requested = new Promise((resolve) => (refresh = resolve));
    await readTable().catch(() => showStatus($("#table"), "offline", "unreachable"));
    await Promise.race([requested, sleep(1000)]);
  }
}

async function keepOrdering() {
  for (;;) {
    if ($("#traffic").checked) await act("commit");
    await sleep(300);
  }
}

$("#commit").onclick = () => act("commit", ({ reference }) => `Committed ${reference}.`);
$("#rollback").onclick = () =>
  act("rollback", ({ reference }) => `Inserted ${reference}, then rolled back. No client receives it.`);
for (const { section, button } of panes) {
  const name = section.querySelector("h2").textContent;
  button.addEventListener("click", () =>
    notify(section.dataset.state === "offline"
      ? `${name} is offline. Commit an order, then reconnect it.`
      : `${name} resumes after the last event that it received.`));
}

pollTable();
keepOrdering();
