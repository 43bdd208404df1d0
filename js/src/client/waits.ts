import { TidegateError } from "./errors.js";

/** The default of `stallTimeoutMs`. */
export const STALL_MS = 45_000;

/** Full Jitter backoff in milliseconds. */
export function backoff(attempt: number): number {
  return Math.random() * Math.min(30_000, 1000 * 2 ** attempt);
}

/** Resolves after `ms`, on abort, or when the browser goes online. */
export function sleep(ms: number, signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", wake);
      globalThis.removeEventListener?.("online", wake);
      resolve();
    };
    const timer = setTimeout(wake, ms);
    signal.addEventListener("abort", wake);
    globalThis.addEventListener?.("online", wake);
    if (signal.aborted) wake();
  });
}

/** Settles like `work`, but rejects after `ms` or on abort. */
export function withTimeout<T>(
  work: T | Promise<T>,
  signal: AbortSignal,
  ms = STALL_MS,
): Promise<T> {
  return new Promise((resolve, reject) => {
    const cleanUp = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", fail);
    };
    const fail = () => {
      cleanUp();
      reject(signal.reason ?? new TidegateError("stalled", `No data for ${ms} ms.`));
    };
    const timer = setTimeout(fail, ms);
    signal.addEventListener("abort", fail);
    Promise.resolve(work).then(resolve, reject).finally(cleanUp);
    if (signal.aborted) fail();
  });
}
