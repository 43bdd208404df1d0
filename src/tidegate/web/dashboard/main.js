// Login, navigation, and the stream of samples that drives every view.
import { connect } from "../v1/client.js";
import { getToken, pageQuery, request, setToken } from "./api.js";
import { plotSample } from "./charts.js";
import { button, byId, element, formatDuration, formatNumber, setText, Table } from "./dom.js";
import { eventTables } from "./events.js";
import { stopTail, tail } from "./inspector.js";

const SAMPLES_PER_POLL = 3;
const STATUS_LABELS = { open: "Live", reconnecting: "Reconnecting", closed: "Disconnected" };

const nodes = new Table("nodes", {
  Node: "",
  State: "",
  Uptime: "number",
  Streams: "number",
  Channels: "number",
  "Publishes/s": "number",
  "Deliveries/s": "number",
});
const faults = new Table("faults", { Node: "", Part: "", Reason: "text" });
const channels = new Table("channel-list", {
  Channel: "text",
  Subscribers: "number",
  Action: "action",
});
const clients = new Table(
  "client-list",
  { User: "text", Address: "", Node: "", Channels: "text", Connected: "number", Action: "action" },
  loadClients,
);
const polledTables = { overview: [], channels: [], clients: [clients], events: eventTables };
let stream;
let authorized = false;
let view;
let samples = 0;

const describeUnreachable = (names) =>
  names?.length ? `No reply from ${names.join(", ")}. The figures are incomplete.` : "";

async function loadClients(after) {
  const { streams, count, next, unreachable } = await request(`streams?${pageQuery(after)}`);
  return {
    rows: streams.map(({ id, user, address, node, channels, since }) => [
      id,
      user,
      address,
      node,
      channels.join(", "),
      formatDuration(Date.now() / 1000 - since),
      button("Disconnect", () => disconnect(id)),
    ]),
    caption: `Open streams, including dashboards: ${formatNumber(count)}`,
    empty: "No more clients.",
    error: describeUnreachable(unreachable),
    next,
  };
}

async function disconnect(id) {
  await request(`streams/${encodeURIComponent(id)}/disconnect`, { body: "{}" });
  await clients.reload();
  return "Disconnected. The client can reconnect and resume.";
}

function inspect(channel) {
  tail(channel);
  byId("inspector").scrollIntoView({ block: "nearest" });
}

function showSample(sample) {
  setText(byId("problem"), describeUnreachable(sample.unreachable));
  plotSample(sample);
  nodes.show({
    rows: sample.nodes.map(({ id, name, state, since, streams, channels, rates }) => [
      id,
      name,
      element("span", { className: state === "ready" ? "badge good" : "badge" }, state),
      formatDuration(sample.time - since),
      streams,
      channels,
      rates?.publishes,
      rates?.deliveries,
    ]),
  });
  channels.show({
    rows: sample.channels.map(([name, count]) => [
      name,
      name,
      count,
      button("Inspect", () => inspect(name)),
    ]),
    empty: 'No channel has subscribers. Try "tidegate tail room:1".',
  });
}

function showFaults(list) {
  byId("faults").hidden = !list.length;
  faults.show({ rows: list.map(({ node, part, reason }, index) => [index, node, part, reason]) });
}

function showOutage(reason) {
  setText(byId("problem"), `${reason} The tables may be outdated. Retrying.`);
  plotSample(null);
}

function pollTables() {
  if (authorized && !document.hidden) for (const table of polledTables[view]) table.poll();
}

function showView() {
  const requested = location.hash.slice(1);
  view = Object.hasOwn(polledTables, requested) ? requested : "overview";
  for (const link of byId("nav").children) {
    const name = link.hash.slice(1);
    link.ariaCurrent = name === view ? "page" : null;
    byId(`${name}-view`).hidden = !authorized || name !== view;
  }
  if (!authorized || view !== "channels") stopTail();
  pollTables();
}

function setAuthorized(value) {
  authorized = value;
  byId("login").hidden = authorized;
  byId("nav").hidden = !authorized;
  byId("logout").hidden = !authorized || !getToken();
  setText(byId("problem"), "");
  showFaults([]);
  showView();
}

function showLogin(error) {
  const reason = error.status === 401 ? `the token is invalid (${error.message})` : error.message;
  // A first visit without credentials is not an error.
  setText(byId("login-error"), getToken() || error.status !== 401 ? `Login failed: ${reason}` : "");
  setToken("");
  setAuthorized(false);
  setText(byId("status"), "Logged out");
  byId("letter").close();
  byId("login").token.focus();
}

function start() {
  stream?.close();
  stream = connect("v1/dashboard/stream", {
    token: getToken(),
    onEvent({ type, data }) {
      if (type === "faults") return showFaults(data);
      if (type === "sample") showSample(data);
      if (type === "sample_failed") showOutage(data);
      if (++samples % SAMPLES_PER_POLL === 0) pollTables();
    },
    onStatus(status) {
      setText(byId("status"), STATUS_LABELS[status]);
      byId("status").classList.toggle("good", status === "open");
      if (status === "open") setAuthorized(true);
    },
    onError(error) {
      if (error.fatal) showLogin(error);
      else showOutage(`The connection failed (${error.code}).`);
    },
  });
}

byId("login").onsubmit = (event) => {
  event.preventDefault();
  setToken(event.target.token.value.trim());
  event.target.reset();
  start();
};
byId("logout").onclick = () => {
  setToken("");
  location.reload();
};
addEventListener("hashchange", showView);

const hint = await fetch("dashboard/login-hint", { signal: AbortSignal.timeout(5000) })
  .then((response) => response.json())
  .catch(() => ({}));
if (hint.publish) {
  setText(byId("publish-hint"), `You can publish only to ${hint.publish} channels.`);
}
if (hint.required && !getToken()) showLogin({ status: 401 });
else start();
