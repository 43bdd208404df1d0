// The channel inspector: tail, history and test events.
import { connect } from "../v1/client.js";
import { getToken, keepDigits, pageQuery, request } from "./api.js";
import { byId, formatTime, runAction, Table } from "./dom.js";

const MAX_EVENTS = 100;
const MAX_TIME_MS = Date.UTC(10_000, 0);
const RENDER_DELAY_MS = 200;
const form = byId("inspect");
const table = new Table(
  "inspector",
  { Time: "", Type: "", Data: "code", Position: "" },
  loadHistory,
);
let historyChannel;
let stream;
let renderTimer;

/** A publisher can set the timestamp to any number, such as nanoseconds, which is shown as it is. */
function formatTimestamp(timestamp) {
  // `keepDigits` wraps some numbers in objects, which only `stringify` can read.
  const digits = JSON.stringify(timestamp);
  const ms = Number(digits);
  return ms >= 0 && ms < MAX_TIME_MS ? formatTime(ms) : digits;
}

function toRow(key, { id, type, data, _meta }) {
  return [key, formatTimestamp(_meta?.serverTimestamp), type, JSON.stringify(data), id];
}

async function loadHistory(after) {
  const path = `channels/${encodeURIComponent(historyChannel)}/history?${pageQuery(after)}`;
  const { events, position } = await request(path, { reviver: keepDigits });
  const last = events.at(-1)?.id;
  return {
    rows: events.map((event) => toRow(event.id, event)),
    caption: `History of ${historyChannel}, oldest first.`,
    empty: "This channel has no retained events.",
    next: last !== position && last,
  };
}

export function stopTail() {
  stream?.close();
}

function reset() {
  stopTail();
  clearTimeout(renderTimer);
  renderTimer = null;
  table.reset();
  table.show({});
}

export function tail(channel) {
  reset();
  form.channel.value = channel;
  const events = [];
  let received = 0;
  let error = "";

  function scheduleRender() {
    renderTimer ??= setTimeout(() => {
      renderTimer = null;
      table.show({
        rows: events.map((event, index) => toRow(received - index, event)),
        caption: `Tail of ${channel}, newest first (${stream.status}).`,
        empty: "No events yet. Publish one above.",
        error,
      });
    }, RENDER_DELAY_MS);
  }

  stream = connect("v1/stream", {
    channels: [channel],
    token: getToken(),
    tail: MAX_EVENTS,
    reviver: keepDigits,
    onEvent(event) {
      received++;
      if (events.unshift(event) > MAX_EVENTS) events.pop();
      scheduleRender();
    },
    onStatus(status) {
      if (status === "open") error = "";
      byId("stop").hidden = status === "closed";
      scheduleRender();
    },
    onError({ message }) {
      error = message;
      scheduleRender();
    },
  });
}

async function publish({ type, data }) {
  JSON.parse(data.value); // Only validates: encoding it again would round large integers.
  const channel = form.channel.value.trim();
  const fields = JSON.stringify({ channel, type: type.value }).slice(1, -1);
  const { results } = await request("publish", { body: `{${fields},"data":${data.value}}` });
  if (results[0].error) throw new Error(results[0].error);
  return `Published to ${channel}.`;
}

form.onsubmit = (event) => {
  event.preventDefault();
  const channel = form.channel.value.trim();
  if (event.submitter.value === "tail") return runAction(() => tail(channel));
  reset();
  historyChannel = channel;
  table.reload();
};
byId("publish").onsubmit = (event) => {
  event.preventDefault();
  if (form.reportValidity()) runAction(() => publish(event.target.elements));
};
byId("stop").onclick = stopTail;
table.show({ empty: "Enter a channel to see its events. Test events reach its real subscribers." });
