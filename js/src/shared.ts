// One connection for all tabs. The tab that holds a Web Lock reads the union of all tabs' channels
// and broadcasts each frame. Every tab tracks the cursor, so any of them can take over.
import { Chain } from "./chain.js";
import { Connection, checkChannels } from "./connection.js";
import { wrapError } from "./errors.js";
import { connect, type Stream } from "./stream.js";
import type { Options, Status, StreamEvent } from "./types.js";

export interface SharedOptions
  extends Omit<Options, "lastEventId" | "tail" | "from" | "tags" | "load" | "signal"> {
  /** Tabs with the same URL and name share a connection and its credentials. Use the user's id. */
  name: string;
  channels: string | readonly string[];
  /** Not awaited: one tab must not delay the others. */
  onEvent: (event: StreamEvent) => void;
}

export type SharedStream = Pick<Stream, "status" | "channels" | "setChannels" | "close">;

type Message = StreamEvent | "joined" | "reconnecting";

const PRUNE_INTERVAL_MS = 10_000;

/** Like `connect`, which it falls back to where Web Locks are unavailable. */
export function connectShared(url: string | URL, options: SharedOptions): SharedStream {
  const locks = globalThis.navigator?.locks;
  if (!locks || !globalThis.document) return connect(url, options);

  let channels = checkChannels(options.channels);
  const key = JSON.stringify(["tidegate", 1, new URL(url, location.href), options.name]);
  const tabs = new BroadcastChannel(key);
  const chain = new Chain(options);
  let status: Status = "connecting";
  let cursor = "";
  /** This tab's channels that a stream_open frame has confirmed. */
  let joined: string[] = [];
  /** Set while this tab is the leader. */
  let connection: Connection | undefined;
  let candidacy: AbortController | undefined;
  let registration: AbortController | undefined;

  function setStatus(next: Status): void {
    if (status === next || status === "closed") return;
    status = next;
    options.onStatus?.(next);
  }

  function broadcast(message: Message): void {
    if (status === "closed") return;
    tabs.postMessage(message);
    receive(message);
  }

  function receive(message: Message): void {
    try {
      // Reconnecting produces the stream_open frame that the new tab starts from.
      if (message === "joined") updateUnion(true).catch(fail);
      else if (message === "reconnecting") setStatus(message);
      else deliver(message);
    } catch (cause) {
      fail(wrapError(cause, "handler_failed", true));
    }
  }

  function deliver(frame: StreamEvent): void {
    cursor = frame.cursor;
    if (frame.type === "stream_open") {
      const { data } = frame;
      const pickOwn = (all: object) =>
        Object.fromEntries(Object.entries(all).filter(([name]) => channels.includes(name)));
      data.channels = pickOwn(data.channels);
      data.denied = pickOwn(data.denied);
      joined = Object.keys({ ...data.channels, ...data.denied });
      if (joined.length === channels.length) setStatus(joined.length ? "open" : "idle");
    }
    if (frame.channel && !joined.includes(frame.channel)) return;
    // The chain also drops events that a new leader repeats.
    for (const event of chain.accept(frame)) {
      if (status !== "closed") options.onEvent(event);
    }
  }

  /** Advertises the channels in the name of a lock, which is released even if the tab crashes. */
  function register(): void {
    const previous = registration;
    registration = new AbortController();
    const { signal } = registration;
    const released = new Promise((resolve) => signal.addEventListener("abort", resolve));
    const hold = () => {
      previous?.abort();
      broadcast("joined");
      return released;
    };
    locks.request([key, ...channels, ""].join("\n"), { mode: "shared" }, hold).catch(fail);
  }

  async function updateUnion(reconnect: boolean): Promise<void> {
    if (!connection) return;
    const { held = [] } = await locks.query();
    const names = held.flatMap(({ name }) =>
      name?.startsWith(key) ? name.split("\n").slice(1, -1) : [],
    );
    const union = checkChannels(names);
    if (reconnect || `${union}` !== `${connection?.channels}`) connection?.setChannels(union);
  }

  async function lead(): Promise<void> {
    const own = new Connection(url, {
      ...options,
      lastEventId: cursor,
      onStatus: (next) => next === "reconnecting" && broadcast(next),
    });
    connection = own;
    const pruning = setInterval(() => updateUnion(false).catch(fail), PRUNE_INTERVAL_MS);
    try {
      await updateUnion(true);
      for await (const frame of own.frames()) broadcast(frame);
      if (connection === own) close(); // The server ended the stream with a 204.
    } finally {
      clearInterval(pruning);
    }
  }

  function requestLeadership(): void {
    resign();
    candidacy = new AbortController();
    const { signal } = candidacy;
    locks
      .request(key, { signal }, () => signal.aborted || lead())
      .catch((cause) => signal.aborted || fail(cause));
  }

  function resign(): void {
    candidacy?.abort();
    connection?.close();
    connection = undefined;
  }

  function close(): void {
    resign();
    registration?.abort();
    tabs.close();
    document.removeEventListener("freeze", resign);
    document.removeEventListener("resume", requestLeadership);
    setStatus("closed");
  }

  function fail(cause: unknown): void {
    close();
    (options.onError ?? reportError)(wrapError(cause, "sharing_failed", true));
  }

  tabs.onmessage = ({ data }) => receive(data);
  // A frozen background tab cannot read for the others.
  document.addEventListener("freeze", resign);
  document.addEventListener("resume", requestLeadership);
  register();
  requestLeadership();

  return {
    get status() {
      return status;
    },
    get channels() {
      return channels;
    },
    setChannels(next) {
      if (status === "closed") return;
      channels = checkChannels(next);
      joined = joined.filter((name) => channels.includes(name));
      chain.retain(channels);
      register();
      setStatus(channels.length ? "connecting" : "idle");
    },
    close,
  };
}
