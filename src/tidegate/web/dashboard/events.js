// The event bus view: outbox backlog, consumer lag and dead letters.
import { keepDigits, pageQuery, request } from "./api.js";
import { button, byId, formatDuration, Table } from "./dom.js";

// Not an error: a sleeping process is not listed, and nothing shows whether there is one.
const NO_RELAY =
  "No relay is active. An idle Live or Django application sleeps, and sends these events when it " +
  'wakes. Otherwise, start a relay with "tidegate relay".';

const outbox = new Table(
  "outbox",
  { Backlog: "", Oldest: "", Retrying: "", Blocked: "", Delayed: "", Dead: "", Relays: "" },
  async () => {
    const status = await request("events/outbox");
    if (!status.enabled)
      return {
        empty: "No outbox. Enable [events.transports.outbox] in this server's configuration.",
      };
    const { backlog, failed, blocked, delayed, dead, relays } = status;
    const oldest = backlog ? formatDuration(status.oldest_seconds) : null;
    return {
      rows: [["outbox", backlog, oldest, failed, blocked, delayed, dead, relays.length]],
      caption: backlog && !relays.length ? NO_RELAY : "",
    };
  },
);

const consumers = new Table(
  "consumers",
  { Stream: "", Group: "", Consumers: "number", Pending: "number", Lag: "number" },
  async () => {
    const { enabled, streams } = await request("events/streams");
    return {
      rows: streams.flatMap(({ stream, groups }) =>
        groups.map(({ name, consumers, pending, lag }) => [
          `${stream} ${name}`,
          stream,
          name,
          consumers,
          pending,
          lag,
        ]),
      ),
      error: streams
        .flatMap(({ stream, error }) => (error ? `${stream}: ${error}` : []))
        .join("; "),
      empty: enabled
        ? "No consumer groups yet. They appear when a worker subscribes."
        : "No durable transport. Enable one, such as [events.transports.redis_stream].",
    };
  },
);

const letters = new Table(
  "letters",
  {
    Time: "",
    Type: "",
    Group: "",
    Attempts: "number",
    Error: "code",
    Event: "action",
    Action: "action",
  },
  async (after) => {
    const page = await request(`events/dlq?${pageQuery(after)}`);
    return {
      rows: page.letters.map(({ id, time, type, group, kind, attempts, error }) => [
        id,
        new Date(time).toLocaleString(),
        type,
        group ?? kind,
        attempts,
        error,
        button("Show", () => showLetter(id)),
        button("Requeue", () => requeue(id)),
      ]),
      next: page.next,
      empty: page.enabled
        ? "No dead letters. Events appear here when all their attempts fail."
        : "Dead letters need an outbox or a durable transport.",
    };
  },
);

export const eventTables = [outbox, consumers, letters];

async function showLetter(id) {
  const letter = await request(`events/dlq/${encodeURIComponent(id)}`, { reviver: keepDigits });
  byId("letter-body").textContent = JSON.stringify(letter, null, 2);
  byId("letter").showModal();
}

async function requeue(id) {
  const body = JSON.stringify({ ids: [id] });
  const { requeued } = await request("events/dlq/requeue", { body });
  await Promise.all(eventTables.map((table) => table.reload()));
  return requeued ? "Requeued the event." : "The dead letter no longer exists.";
}
