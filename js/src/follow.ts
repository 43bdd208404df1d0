import { type TidegateError, wrapError } from "./errors.js";
import { connect, type Stream } from "./stream.js";
import type { Address, Options } from "./types.js";
import { backoff, sleep, withTimeout } from "./waits.js";

/** How long the first load waits for a stream that neither opens nor fails. */
const OPEN_WAIT_MS = 1000;

export interface FollowOptions<T> extends Omit<Options, "load"> {
  /** Returns the current data, or throws. `signal` aborts on close and after `stallTimeoutMs`. */
  load: (context: { signal: AbortSignal }) => T | Promise<T>;
  /** Receives the result of each load. */
  onData?: (data: T) => unknown;
}

export interface Follower extends Pick<Stream, "status" | "setChannels"> {
  /** Loads again, after the load in progress. */
  refresh(): void;
  /** Closes the stream and stops loading. */
  close(): void;
}

/** Keeps data current: loads it whenever the stream opens, and after events and resyncs. */
export function follow<T>(url: Address, options: FollowOptions<T>): Follower {
  const { load, onData, ...streamOptions } = options;
  if (typeof load !== "function") {
    throw new TypeError("follow() needs load, a function that returns the current data.");
  }
  let closed = false;
  let requested = false;
  let outdated = false;
  let running = false;
  let loading: AbortController | undefined;
  let pause: AbortController | undefined;

  function report(error: TidegateError): void {
    if (options.onError) options.onError(error);
    else if (error.fatal || /_failed$/.test(error.code)) console.error(error);
  }

  async function loadUntilCurrent(): Promise<void> {
    for (let failures = 0; outdated && !closed; ) {
      outdated = false;
      loading = new AbortController();
      const { signal } = loading;
      let data: T;
      try {
        data = await withTimeout(load({ signal }), signal, options.stallTimeoutMs);
      } catch (cause) {
        if (closed) return;
        loading.abort();
        outdated = true;
        pause = new AbortController();
        const error = wrapError(cause, "load_failed");
        queueMicrotask(() => report(error));
        await sleep(backoff(failures++), pause.signal);
        continue;
      }
      failures = 0;
      loading = undefined;
      try {
        if (!closed) await onData?.(data);
      } catch (cause) {
        queueMicrotask(() => report(wrapError(cause, "handler_failed")));
      }
    }
    running = false;
  }

  function invalidate(): void {
    requested = outdated = true;
    if (running) return;
    running = true;
    // Deferred, so that events that arrive together cause one load.
    setTimeout(loadUntilCurrent);
  }

  function refresh(): void {
    pause?.abort();
    invalidate();
  }

  function loadWithoutStream(): void {
    if (!requested) invalidate();
  }

  function close(): void {
    closed = true;
    options.signal?.removeEventListener("abort", close);
    clearTimeout(timer);
    loading?.abort();
    pause?.abort();
    stream.close();
  }

  const stream = connect(url, {
    // The login may choose the channels, so the stream must not outlast it.
    cacheToken: false,
    ...streamOptions,
    onEvent(event) {
      invalidate();
      return options.onEvent?.(event);
    },
    onStatus(status) {
      if (status === "open") refresh();
      else loadWithoutStream();
      options.onStatus?.(status);
    },
    onError: report,
  });
  const timer = setTimeout(loadWithoutStream, OPEN_WAIT_MS);
  options.signal?.addEventListener("abort", close);
  if (options.signal?.aborted) close();

  return {
    get status() {
      return stream.status;
    },
    setChannels: stream.setChannels,
    refresh,
    close,
  };
}
