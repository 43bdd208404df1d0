import { watchAttention } from "./attention.js";
import { type ConnectionOptions, isRefusal, QUERY_CHANNEL } from "./connection.js";
import { ChannelDenied, TidegateError } from "./errors.js";
import { createLoader, type Loader, type LoadOptions, MIN_INTERVAL_MS } from "./loader.js";
import { createLoopBrake } from "./loops.js";
import { RedirectGuard } from "./redirects.js";
import { ResultText } from "./results.js";
import { EarlyRetry } from "./retries.js";
import { connect, type Stream } from "./stream.js";
import { QuerySync } from "./sync.js";
import type { Address, Options, Status, StreamEvent } from "./types.js";
import { STALL_MS, withTimeout } from "./waits.js";

/** How long the first load waits for a stream that neither opens nor fails. */
const OPEN_WAIT_MS = 1000;
/** The same for a page that is probably current. */
const CURRENT_WAIT_MS = 5000;
/** Marks what refreshes and polls have published; see gateway/publish/side_effects.py. */
const SIDE_EFFECT = "tidegate-side-effect";
/** A restarted server counts too few clients until they have all reconnected. */
const RECONNECT_MS = 5000;
/** A write may publish no event, so a user who is present gets data of this age loaded again. */
const MAX_AGE_MS = 300_000;
const NEEDS_LOAD =
  "follow() needs load, a function that returns the current data, or onData and a route with a query.";

const DEFAULTS: ConnectionOptions = {
  // The login may choose the channels, so the stream must not outlast it.
  cacheToken: false,
  avoidsBuffering: true,
};

/** Without `load`, the data is the result of the query that the route returns. */
export interface FollowOptions<T> extends Omit<Options, "load">, Partial<LoadOptions<T>> {}

export interface Follower extends Pick<Stream, "status" | "setChannels"> {
  /**
   * Loads again without waiting for `minInterval`, but after the load in progress. Like `sync`, it
   * reopens a stream that a 401 or 403 has closed.
   */
  refresh(): void;
  /**
   * Resolves to true once `onData` has data that was read after this call, and to false after a
   * failure, a timeout or `close()`. Await it after a write. Never rejects.
   */
  sync(): Promise<boolean>;
  /** Closes the stream and stops loading. */
  close(): void;
}

/** Keeps data current: loads it when the stream opens, and after events and resyncs. */
export function follow<T>(url: Address, options: FollowOptions<T>): Follower {
  const { load, onData, signal, ...streamOptions } = options;
  if (typeof (load ?? onData) !== "function") throw new TypeError(NEEDS_LOAD);

  const guard = new RedirectGuard();
  /** Set once a 401 or 403 has closed the stream. */
  let wasRefused = false;

  /** After a logout, `load` may be redirected to the login page, and each retry would load that. */
  function seemsLoggedOut(): boolean {
    const hasWorked = guard.workingTarget !== undefined;
    return guard.hasDeadEnd || (hasWorked && wasRefused && stream.status === "closed");
  }

  function report(error: TidegateError): void {
    if (error.fatal) wasRefused = isRefusal(error);
    const isSerious = error.fatal || error instanceof ChannelDenied || /_failed$/.test(error.code);
    if (options.onError) options.onError(error);
    else if (isSerious) console.error(error);
  }

  /** The calls of `sync` in progress. */
  const syncCalls = new Set<AbortController>();
  /** Aborted by `close`. After a refusal, only the stream is closed, and it can reopen. */
  const closing = new AbortController();

  function endSyncCalls(): void {
    for (const call of syncCalls) call.abort();
  }

  function close(): void {
    closing.abort();
    signal?.removeEventListener("abort", close);
    endSyncCalls();
    loader.close();
    stream.close();
  }

  /** The query's newest result. The loader passes it to `onData`, one call at a time. */
  let latest: { result: T } | undefined;
  let lacksQuery = false;

  function receiveResult(frame: StreamEvent): void {
    const { type, data } = frame;
    if (type === "query_result") {
      latest = data;
      loader.invalidate();
    } else if (type === "query_failed") report(new TidegateError(data.code, data.error));
    else if (type === "stream_open" && !data.channels[QUERY_CHANNEL] && !lacksQuery) {
      lacksQuery = true;
      report(new TidegateError("load_failed", NEEDS_LOAD));
    }
    options.onControl?.(frame);
  }

  function noteQueryStatus(status: Status): void {
    if (status === "closed") endSyncCalls();
    options.onStatus?.(status);
  }

  async function readAgain(): Promise<boolean> {
    if (!load) {
      const isEvaluated = stream.status !== "idle" && (await querySync.request());
      if (!isEvaluated || !latest) return false;
    }
    // For a query, this passes on the newest result, even if it is the same.
    return loader.sync();
  }

  async function sync(): Promise<boolean> {
    if (closing.signal.aborted) return false;
    const retries = earlyRetry.request();
    if (!load && !retries && stream.status === "closed") return false;
    const call = new AbortController();
    syncCalls.add(call);
    // A long pause between loads is no stall.
    const timeoutMs = (options.stallTimeoutMs ?? STALL_MS) + 2 * minInterval;
    const succeeded = await withTimeout(readAgain(), call.signal, timeoutMs).catch(() => false);
    syncCalls.delete(call);
    return succeeded;
  }

  /** When the latest load started. */
  let loadedAt = Date.now();

  function read(context: { signal: AbortSignal }): T | Promise<T> {
    loadedAt = Date.now();
    return load ? load(context) : (latest?.result as T);
  }

  function loadIfOld(): void {
    const isOld = Date.now() - loadedAt >= MAX_AGE_MS;
    if (isOld && stream.status !== "closed" && !seemsLoggedOut()) loader.invalidate();
  }

  const querySync = new QuerySync();
  const earlyRetry = new EarlyRetry();
  const { minInterval = load ? MIN_INTERVAL_MS : 0, onEvent = () => {} } = options;
  const loader = createLoader(
    { ...options, load: read, minInterval },
    report,
    undefined,
    seemsLoggedOut,
  );
  const common = { ...streamOptions, onError: report, earlyRetry, guard };
  const forQuery: ConnectionOptions = {
    onControl: receiveResult,
    onStatus: noteQueryStatus,
    results: new ResultText(),
    sync: querySync,
  };
  const stream = load
    ? watchChanges(url, common, loader)
    : connect(url, { ...DEFAULTS, ...common, onEvent, ...forQuery });
  // The server evaluates a query again by itself.
  if (load) watchAttention(loadIfOld, closing.signal);
  signal?.addEventListener("abort", close);
  if (signal?.aborted) close();

  return {
    get status() {
      return stream.status;
    },
    setChannels: stream.setChannels,
    refresh() {
      if (!closing.signal.aborted && stream.status === "closed") earlyRetry.request();
      if (load || latest) loader.refresh();
    },
    sync,
    close,
  };
}

/** A channel in a stream_open frame. */
interface Start {
  position: string;
  recovered: boolean;
}

interface Watcher extends Pick<Loader, "setAudience" | "retry"> {
  /** `isSideEffect` is true for an event that a refresh has published. */
  invalidate(isSideEffect?: boolean): void;
  /** Called when the stream first opens. Returns whether the data needs no first load. */
  isCurrent?(): boolean;
}

/** Opens a stream that invalidates `loader` whenever the data may have changed. */
export function watchChanges(
  url: Address,
  options: ConnectionOptions,
  loader: Watcher,
): Omit<Follower, "refresh" | "sync"> {
  /** Until the first load is requested, a stream that does not open must not hold it up. */
  let waiting = true;
  /** The audiences of the current request and of the one before, and when the former opened. */
  let audiences = new Map<string, number>();
  let earlier = audiences;
  let names = new Map<string, string>();
  let openedAt = 0;
  /** By channel, the position up to which every change has been noticed. */
  const positions = new Map<string | undefined, unknown>();
  const brake = createLoopBrake();

  /** Returns the size of a channel's audience, or without one the largest. */
  function findAudience(channel?: string): number {
    const known = [...audiences, ...(Date.now() - openedAt < RECONNECT_MS ? earlier : [])];
    const isMeant = (stored: string) => !channel || (names.get(stored) ?? stored) === channel;
    return Math.max(0, ...known.map(([stored, size]) => (isMeant(stored) ? size : 0)));
  }

  function invalidate(audience = 0, isSideEffect = false): void {
    waiting = false;
    clearTimeout(timer);
    brake.cancel();
    loader.setAudience(audience);
    loader.invalidate(isSideEffect);
  }

  const connectionOptions: ConnectionOptions = {
    ...DEFAULTS,
    ...options,
    onAudiences(sizes, given) {
      names = given;
      [earlier, audiences, openedAt] = [audiences, sizes, Date.now()];
    },
    onRestart(sameChannels) {
      if (waiting && loader.isCurrent?.()) {
        waiting = false;
        clearTimeout(timer);
      } else invalidate(sameChannels ? findAudience() : 0);
    },
    onEvent(event) {
      // The whole audience resyncs after a restart, also on each client's private channels.
      const audience = findAudience(event.id ? event.channel : undefined);
      const mark = event._meta?.[SIDE_EFFECT];
      // A channel that sends only its latest event may have skipped an ordinary one.
      const isNext = (event.prev ?? "") === (positions.get(event.channel) ?? "");
      positions.set(event.channel, event.id);
      if (mark === 2 && isNext) brake.postpone(() => invalidate(audience, true));
      else invalidate(audience, mark === 1 || mark === 2);
      return options.onEvent?.(event);
    },
    onControl(frame) {
      if (frame.type === "query_result") invalidate(findAudience());
      if (frame.type === "stream_open") {
        for (const [name, start] of Object.entries<Start>(frame.data.channels)) {
          if (!start.recovered) positions.set(name, start.position);
        }
      }
      options.onControl?.(frame);
    },
    onStatus(status) {
      if (status === "open") loader.retry();
      if (waiting) invalidate();
      options.onStatus?.(status);
    },
  };
  const stream = connect(url, connectionOptions);
  const timer = setTimeout(invalidate, loader.isCurrent ? CURRENT_WAIT_MS : OPEN_WAIT_MS);

  return {
    get status() {
      return stream.status;
    },
    setChannels: stream.setChannels,
    close() {
      waiting = false;
      clearTimeout(timer);
      brake.cancel();
      stream.close();
    },
  };
}
