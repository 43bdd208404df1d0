// Runs loads one at a time and spaces them. A change during a load or a pause causes one more.
//
// A large audience also takes turns. A change starts a round that is long enough for everybody's
// load, and each page loads at its own random point of it. Rounds do not overlap.
import { type Batch, createBatch } from "./batch.js";
import { type TidegateError, wrapError } from "./errors.js";
import { FULL_CLIENT } from "./features.js";
import { blameNavigation } from "./leaving.js";
import { backoff, sleep, withTimeout } from "./waits.js";

/** The default of `minInterval`. */
export const MIN_INTERVAL_MS = 1000;
/** Spreads the loads of pages that receive the same events. */
const JITTER = 0.2;
const MAX_SLOW_PAUSE_MS = 30_000;
const MAX_INTERVAL_MS = 86_400_000;
/** A round has this much time for each load, so loads keep a server busy for under half of it. */
const ROUND_PER_LOAD = 2;
/** Added to a load's round trip, or to the server's own time, for its work around the load. */
const ROUND_TRIP_OVERHEAD_MS = 5;
const SERVER_OVERHEAD_MS = 1;
const MAX_ROUND_MS = 60_000;

export interface LoadOptions<T> {
  /** Returns the current data, or throws. `signal` aborts on close and after `stallTimeoutMs`. */
  load: (context: { signal: AbortSignal }) => T | Promise<T>;
  /** Receives the result of each load. */
  onData?: (data: T) => unknown;
  /** The shortest pause between loads, in milliseconds. Default: 1,000. */
  minInterval?: number;
  /** The server's time for one load, which paces a large audience. Default: the round trip. */
  loadMs?: number;
  stallTimeoutMs?: number;
}

export interface Loader {
  /** Loads after the pause that follows the previous load, when it is this page's turn. */
  invalidate(): void;
  /** Sets how many pages get the same calls of `invalidate` from now on; 0 for a few. */
  setAudience(size: number): void;
  /** Loads without a pause, after the load in progress. */
  refresh(): void;
  /** Loads after the usual pause, without waiting for a turn. Not settled by `close`. */
  sync(): Promise<boolean>;
  /** Paces the next loads as if one had taken this long. */
  assumeDuration(roundTripMs: number, serverMs: number): void;
  /** Ends the backoff after a failed load, but not the usual pause. */
  retry(): void;
  close(): void;
}

/** Returns how long a load occupies the server. `serverMs` is NaN if the server has not said. */
function estimateCost(roundTripMs: number, serverMs = Number.NaN): number {
  return serverMs >= 0 ? serverMs + SERVER_OVERHEAD_MS : roundTripMs + ROUND_TRIP_OVERHEAD_MS;
}

/** While `holdsRetries` returns true, a failed load waits for `retry`, `refresh` or `sync`. */
export function createLoader<T>(
  { load, onData, minInterval = MIN_INTERVAL_MS, loadMs, stallTimeoutMs }: LoadOptions<T>,
  report: (error: TidegateError) => void,
  readServerMs: (data: T) => number | undefined = () => loadMs,
  holdsRetries?: () => boolean,
): Loader {
  if (FULL_CLIENT && !(minInterval >= 0 && minInterval <= MAX_INTERVAL_MS)) {
    throw new TypeError(`Invalid minInterval ${minInterval}. Use milliseconds, up to one day.`);
  }
  if (FULL_CLIENT && loadMs !== undefined && !(Number.isFinite(loadMs) && loadMs >= 0)) {
    throw new TypeError(`Invalid loadMs ${loadMs}. Use the server's milliseconds for one load.`);
  }
  let closed = false;
  /** Whether the data may have changed since the latest load started. */
  let outdated = false;
  /** Whether a load or the pause after it is under way. */
  let running = false;
  let startedAt = 0;
  // Each load replaces these, so aborting one during the load skips the wait that follows it.
  let pause: AbortController | undefined;
  let failurePause: AbortController | undefined;
  let loading: AbortController | undefined;
  let audience = 0;
  /** While `outdated`: since when, and the smallest audience of any of the changes. */
  let outdatedAt = 0;
  let smallestAudience = 0;
  /** Of the last two successful loads. The shorter counts, so one slow response delays nothing. */
  let costs: number[] = [];
  let lastRoundAt = -Infinity;
  const place = Math.random();
  /** Aborted when `smallestAudience` falls, which brings the turn forward. */
  let turn: AbortController | undefined;
  /** The calls of `sync` that the next load answers. */
  let syncs: Batch | undefined;

  async function waitForTurn(): Promise<void> {
    while (smallestAudience && costs.length && !closed) {
      const perLoad = ROUND_PER_LOAD * Math.min(...costs);
      const roundMs = Math.min(smallestAudience * perLoad, MAX_ROUND_MS);
      const roundAt = Math.max(outdatedAt, lastRoundAt + roundMs);
      const dueAt = Math.min(roundAt + place * roundMs, outdatedAt + roundMs);
      turn = new AbortController();
      // The system's clock may have been set back.
      await sleep(Math.min(Math.max(dueAt - Date.now(), 0), roundMs), turn.signal);
      if (!turn.signal.aborted) {
        lastRoundAt = dueAt - place * roundMs;
        return;
      }
    }
  }

  /** Returns whether the load succeeded. */
  async function loadOnce(): Promise<boolean> {
    const answered = FULL_CLIENT ? syncs : undefined;
    if (FULL_CLIENT) syncs = undefined;
    loading = new AbortController();
    const { signal } = loading;
    let data: T;
    try {
      data = await withTimeout(load({ signal }), signal, stallTimeoutMs);
    } catch (cause) {
      loading.abort();
      if (!closed && !blameNavigation(cause))
        queueMicrotask(() => report(wrapError(cause, "load_failed")));
      if (FULL_CLIENT) answered?.resolve(false);
      return false;
    }
    loading = undefined;
    costs = [...costs.slice(-1), estimateCost(Date.now() - startedAt, readServerMs(data))];
    try {
      if (!closed) await onData?.(data);
      if (FULL_CLIENT) answered?.resolve(true);
    } catch (cause) {
      queueMicrotask(() => report(wrapError(cause, "handler_failed")));
      if (FULL_CLIENT) answered?.resolve(false);
    }
    return true;
  }

  async function loadUntilCurrent(): Promise<void> {
    for (let failures = 0; outdated && !closed;) {
      await waitForTurn();
      if (closed) break;
      outdated = false;
      pause = new AbortController();
      failurePause = new AbortController();
      restartClock();
      failures = (await loadOnce()) ? 0 : failures + 1;
      if (failures) invalidate(audience);
      // Pausing for as long as the load took halves the demand on a struggling server.
      const duration = Math.min(Date.now() - startedAt, MAX_SLOW_PAUSE_MS);
      await Promise.all([
        sleep(Math.max(minInterval, duration) * (1 + JITTER * Math.random()), pause.signal),
        failures && sleep(backoff(failures - 1), failurePause.signal),
      ]);
      const { signal } = failurePause;
      if (FULL_CLIENT && failures && !signal.aborted && holdsRetries?.()) {
        await new Promise((resolve) => signal.addEventListener("abort", resolve));
      }
    }
    running = false;
  }

  function restartClock(): void {
    startedAt = Date.now();
  }

  function invalidate(size: number): void {
    if (!outdated) outdatedAt = Date.now();
    if (!outdated || size < smallestAudience) {
      smallestAudience = size;
      turn?.abort();
    }
    outdated = true;
    if (running) return;
    running = true;
    // Deferred, so that events that arrive together cause one load.
    setTimeout(loadUntilCurrent);
  }

  function endPauses(): void {
    turn?.abort();
    pause?.abort();
    failurePause?.abort();
  }

  // Time in the back/forward cache says nothing about the server.
  globalThis.addEventListener?.("pageshow", restartClock);

  return {
    invalidate: () => invalidate(audience),
    setAudience(size) {
      audience = size;
    },
    refresh() {
      endPauses();
      invalidate(0);
    },
    sync() {
      if (!FULL_CLIENT) return undefined as never; // blocks never call it
      syncs ??= createBatch();
      failurePause?.abort();
      invalidate(0);
      return syncs.promise;
    },
    assumeDuration(roundTripMs, serverMs) {
      costs = [estimateCost(roundTripMs, serverMs)];
    },
    retry: () => failurePause?.abort(),
    close() {
      closed = true;
      globalThis.removeEventListener?.("pageshow", restartClock);
      loading?.abort();
      endPauses();
    },
  };
}
