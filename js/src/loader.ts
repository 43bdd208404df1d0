// Runs loads one at a time and spaces them. A change during a load or a pause causes one more.
import { type TidegateError, wrapError } from "./errors.js";
import { backoff, sleep, withTimeout } from "./waits.js";

/** Spreads the loads of pages that receive the same events. */
const JITTER = 0.2;
const MAX_SLOW_PAUSE_MS = 30_000;
const MAX_INTERVAL_MS = 86_400_000;

export interface LoadOptions<T> {
  /** Returns the current data, or throws. `signal` aborts on close and after `stallTimeoutMs`. */
  load: (context: { signal: AbortSignal }) => T | Promise<T>;
  /** Receives the result of each load. */
  onData?: (data: T) => unknown;
  /** The shortest pause between loads, in milliseconds. Default: 1,000. */
  minInterval?: number;
  stallTimeoutMs?: number;
}

export interface Loader {
  /** Loads as soon as the pause after the previous load is over. */
  invalidate(): void;
  /** Loads without a pause, after the load in progress. */
  refresh(): void;
  /** Ends the backoff after a failed load, but not the usual pause. */
  retry(): void;
  close(): void;
}

export function createLoader<T>(
  { load, onData, minInterval = 1000, stallTimeoutMs }: LoadOptions<T>,
  report: (error: TidegateError) => void,
): Loader {
  if (!(minInterval >= 0 && minInterval <= MAX_INTERVAL_MS)) {
    throw new TypeError(`Invalid minInterval ${minInterval}. Use milliseconds, up to one day.`);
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

  /** Returns whether the load succeeded. */
  async function loadOnce(): Promise<boolean> {
    loading = new AbortController();
    const { signal } = loading;
    let data: T;
    try {
      data = await withTimeout(load({ signal }), signal, stallTimeoutMs);
    } catch (cause) {
      loading.abort();
      if (!closed) queueMicrotask(() => report(wrapError(cause, "load_failed")));
      return false;
    }
    loading = undefined;
    try {
      if (!closed) await onData?.(data);
    } catch (cause) {
      queueMicrotask(() => report(wrapError(cause, "handler_failed")));
    }
    return true;
  }

  async function loadUntilCurrent(): Promise<void> {
    for (let failures = 0; outdated && !closed; ) {
      outdated = false;
      pause = new AbortController();
      failurePause = new AbortController();
      restartClock();
      failures = (await loadOnce()) ? 0 : failures + 1;
      if (failures) outdated = true;
      // Pausing for as long as the load took halves the demand on a struggling server.
      const duration = Math.min(Date.now() - startedAt, MAX_SLOW_PAUSE_MS);
      await Promise.all([
        sleep(Math.max(minInterval, duration) * (1 + JITTER * Math.random()), pause.signal),
        failures && sleep(backoff(failures - 1), failurePause.signal),
      ]);
    }
    running = false;
  }

  function restartClock(): void {
    startedAt = Date.now();
  }

  function invalidate(): void {
    outdated = true;
    if (running) return;
    running = true;
    // Deferred, so that events that arrive together cause one load.
    setTimeout(loadUntilCurrent);
  }

  function endPauses(): void {
    pause?.abort();
    failurePause?.abort();
  }

  // Time in the back/forward cache says nothing about the server.
  globalThis.addEventListener?.("pageshow", restartClock);

  return {
    invalidate,
    refresh() {
      endPauses();
      invalidate();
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
