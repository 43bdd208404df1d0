// One connection for all tabs. The tab that holds a Web Lock reads the union of all tabs' channels
// and broadcasts each frame. Every tab tracks the cursor, so any of them can take over.

import { Chain } from "./client/chain.js";
import { Connection, checkChannels, MAX_PROXY_RETRIES } from "./client/connection.js";
import { type TidegateError, wrapError } from "./client/errors.js";
import { readClaims } from "./client/login.js";
import { connect, type Stream } from "./client/stream.js";
import type { Options, Status, StreamEvent } from "./client/types.js";
import { withTimeout } from "./client/waits.js";
import { dom } from "./dom.js";

export interface SharedOptions
  extends Omit<
    Options,
    "lastEventId" | "tail" | "from" | "tags" | "load" | "signal" | "reviver" | "renewToken"
  > {
  /** The user's id. Tabs with the same URL, name and JWT subject share a connection. */
  name: string;
  channels: string | readonly string[];
  /** Not awaited: one tab must not delay the others. */
  onEvent: (event: StreamEvent) => void;
}

export type SharedStream = Pick<Stream, "status" | "channels" | "setChannels" | "close">;

/** An array names the registrations that the leader excludes. */
type Message = StreamEvent | string[] | "joined" | "reconnecting" | "ping" | "pong";

/** Tabs with different versions use separate connections. */
const PROTOCOL_VERSION = 4;
const MAX_STALL_MS = 9000;
const TICKS_PER_STALL = 3;
const LOCK_CHECK_MS = 100;
/** What an id that has not been loaded looks like as a string. */
const MISSING_NAME = /^(|undefined|null|NaN|false|\[object .*)$/;

/** WebKit limits a lock's name to 1,024 characters. This matches the channels that fit in one. */
const CHANNELS_OF_ENTRY = /\S.{0,800}(?= |$)|\S+/g;

const escapeChannel = (name: string) => name.replace(/[%\s]/g, encodeURIComponent);
const listChannels = (entry: string) => entry.split(" ").slice(2).map(decodeURIComponent);
const readSubject = (token: string | null) => readClaims(token)?.sub ?? undefined;

/** Returns a short name for a group of tabs, however long its URL and its user's id are. */
async function hashGroup(...group: unknown[]): Promise<string> {
  const bytes = new TextEncoder().encode(JSON.stringify(group));
  return btoa(String.fromCharCode(...new Uint8Array(await crypto.subtle.digest("SHA-256", bytes))));
}

/** Like `connect`, which it falls back to where Web Locks are unavailable. */
export function connectShared(url: string | URL, options: SharedOptions): SharedStream {
  const locks = globalThis.navigator?.locks;
  const canShare = locks && globalThis.document && globalThis.crypto?.subtle;
  if (!canShare) return connect(url, { ...options, renewToken: undefined });

  const address = new URL(url, location.href);
  let channels = checkChannels(options.channels, address);
  const chain = new Chain(options);
  const closing = new AbortController();
  /** Names the leader's lock and the broadcast channel. Empty until the user is known. */
  let key = "";
  let tabs: BroadcastChannel | undefined;
  let subject: unknown;
  let alone = false;
  let silentTicks = 0;
  let status: Status = "connecting";
  let cursor = "";
  /** This tab's channels that a stream_open frame has confirmed. */
  let joined: string[] = [];
  /** The channels of all tabs that the server last accepted. */
  let accepted: string[] = [];
  /** Registrations: this tab's, those that it reads as the leader, and those that it does not. */
  let ownEntries: string[] = [];
  let entries: string[] = [];
  let excluded: string[] = [];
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
    tabs?.postMessage(message);
    receive(message);
  }

  function receive(message: Message): void {
    if (message !== "joined" && message !== "ping") silentTicks = 0;
    try {
      // Reconnecting produces the stream_open frame that the new tab starts from.
      if (message === "joined") updateUnion(true).catch(fail);
      else if (message === "reconnecting") setStatus(message);
      else if (message === "ping") connection && broadcast("pong");
      else if (Array.isArray(message)) ownEntries.some((own) => message.includes(own)) && leave();
      else if (message !== "pong") deliver(message);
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
      accepted = Object.keys(data.channels);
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

  /** Advertises the channels in the names of locks, which are released even if the tab crashes. */
  function register(): void {
    const previous = registration;
    registration = new AbortController();
    const { signal } = registration;
    const released = new Promise((resolve) => signal.addEventListener("abort", resolve));
    const prefix = `${key} ${crypto.randomUUID()}`;
    const parts = channels.map(escapeChannel).join(" ").match(CHANNELS_OF_ENTRY);
    ownEntries = parts?.map((part) => `${prefix} ${part}`) ?? [prefix];
    let pending = ownEntries.length;
    const hold = () => {
      pending--;
      if (pending === 0) {
        previous?.abort();
        broadcast("joined");
      }
      return released;
    };
    for (const entry of ownEntries) locks.request(entry, { mode: "shared" }, hold).catch(fail);
  }

  async function updateUnion(reconnect: boolean): Promise<void> {
    if (!connection) return;
    const { held = [] } = await locks.query();
    const names = held.map(({ name = "" }) => name).filter((name) => name.startsWith(`${key} `));
    excluded = excluded.filter((name) => names.includes(name));
    entries = names.filter((name) => !excluded.includes(name));
    const union = checkChannels(entries.flatMap(listChannels), address);
    if (reconnect || `${union}` !== `${connection?.channels}`) connection?.setChannels(union);
  }

  /** If new channels may have caused the error, excludes their tabs and returns true. */
  function excludeNewTabs({ status, code }: TidegateError): boolean {
    if (alone || !status || status < 400 || status === 401 || code === "revoked") return false;
    const added = entries.filter((entry) => listChannels(entry).some((c) => !accepted.includes(c)));
    excluded.push(...added);
    broadcast(added);
    return added.length > 0;
  }

  async function fetchToken(): Promise<string> {
    const token = (await options.getToken?.()) ?? "";
    // After a new login, this tab must not read for the previous user's tabs.
    if ((readSubject(token) ?? subject) !== subject) leave();
    return token;
  }

  async function lead(signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
      let rejections = 0;
      const own = new Connection(url, {
        ...options,
        keepOpen: true, // Other tabs may be visible.
        getToken: options.getToken && fetchToken,
        renewToken: undefined,
        lastEventId: cursor,
        onStatus(next) {
          if (next === "open") rejections = 0;
          if (next === "reconnecting") broadcast(next);
        },
        onError(error) {
          options.onError?.(error);
          // The other tabs may have valid tokens, so they must not wait for this one's.
          if (error.status === 401 && ++rejections > 1) leave();
        },
      });
      if (cursor) own.proxyRetries = MAX_PROXY_RETRIES; // The previous leader had a stream.
      connection = own;
      broadcast("pong");
      try {
        await updateUnion(true);
        let checkedAt = 0;
        for await (const frame of own.frames()) {
          if (performance.now() - checkedAt > LOCK_CHECK_MS) {
            // If this tab was blocked and lost the lock, it learns that before the query returns.
            await locks.query();
            checkedAt = performance.now();
          }
          if (!signal.aborted) broadcast(frame);
        }
        if (!signal.aborted) close(); // The server ended the stream with a 204.
      } catch (cause) {
        if (!excludeNewTabs(wrapError(cause, "sharing_failed"))) throw cause;
      }
    }
  }

  function requestLeadership(steal = false): void {
    resign();
    silentTicks = 0;
    candidacy = new AbortController();
    const { signal } = candidacy;
    locks
      .request(key, steal ? { steal } : { signal }, () => lead(signal))
      .catch((cause) => {
        if (signal.aborted) return;
        // Another tab stole the lock.
        if (cause?.name === "AbortError") requestLeadership();
        else fail(cause);
      });
  }

  /** Followers ask instead of expecting heartbeats, since a hidden leader's timers are throttled. */
  function tick(): void {
    if (candidacy?.signal.aborted !== false) return;
    if (connection) updateUnion(false).catch(fail);
    else if (++silentTicks === TICKS_PER_STALL) requestLeadership(true);
    else if (silentTicks === TICKS_PER_STALL - 1) tabs?.postMessage("ping");
  }

  function join(group: string): void {
    if (status === "closed") return;
    key = `tidegate:${PROTOCOL_VERSION}:${group}`;
    tabs?.close();
    tabs = new BroadcastChannel(key);
    tabs.onmessage = ({ data }) => receive(data);
    register();
    requestLeadership();
  }

  /** Continues at the cursor on a connection of its own. */
  function leave(): void {
    if (alone) return;
    alone = true;
    join(crypto.randomUUID());
  }

  async function start(): Promise<void> {
    const { token, getToken, headers, stallTimeoutMs, name } = options;
    try {
      const given = await withTimeout(token ?? getToken?.(), closing.signal, stallTimeoutMs);
      subject = readSubject(given || new Headers(headers).get("Authorization"));
    } catch {
      // The user is unknown. The connection calls getToken again and reports its errors.
      return leave();
    }
    if (subject === undefined && MISSING_NAME.test(String(name))) leave();
    else join(await hashGroup(address, name, subject));
  }

  function resign(): void {
    candidacy?.abort();
    connection?.close();
    connection = undefined;
  }

  function close(): void {
    resign();
    registration?.abort();
    tabs?.close();
    closing.abort();
    clearInterval(ticker);
    setStatus("closed");
  }

  /** WebKit takes all locks from a page in the back/forward cache, so the tab joins again. */
  function rejoin({ persisted }: { persisted: boolean }): void {
    const hasResigned = candidacy?.signal.aborted;
    if (!key || !(persisted || hasResigned)) return;
    register();
    requestLeadership();
    if (status === "open") setStatus("reconnecting");
  }

  function fail(cause: unknown): void {
    // That is how WebKit rejects the lock requests of a page that enters the back/forward cache.
    if ((cause as Error | undefined)?.name === "AbortError") return;
    close();
    (options.onError ?? reportError)(wrapError(cause, "sharing_failed", true));
  }

  const stallMs = Math.min(options.stallTimeoutMs ?? MAX_STALL_MS, MAX_STALL_MS);
  const ticker = setInterval(tick, stallMs / TICKS_PER_STALL);
  const { signal } = closing;
  // A frozen background tab cannot read for the others.
  dom(document).addEventListener("freeze", resign, { signal });
  dom(document).addEventListener("resume", () => key && requestLeadership(), { signal });
  addEventListener("pagehide", resign, { signal });
  addEventListener("pageshow", rejoin, { signal });
  // As in `Connection`, a visible page continues even if no pageshow has followed its pagehide.
  const rejoinIfVisible = () => dom(document).hidden || rejoin({ persisted: false });
  dom(document).addEventListener("visibilitychange", rejoinIfVisible, { signal });
  start().catch(fail);

  return {
    get status() {
      return status;
    },
    get channels() {
      return channels;
    },
    setChannels(next) {
      if (status === "closed") return;
      channels = checkChannels(next, address);
      joined = joined.filter((name) => channels.includes(name));
      chain.retain(channels);
      if (key) register();
      setStatus(channels.length ? "connecting" : "idle");
    },
    close,
  };
}
