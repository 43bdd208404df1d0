// WebKit and Firefox abort a page's requests as soon as a navigation starts, long before `pagehide`.
// WebKit also rejects new requests until the next page has arrived. Such failures are not reported.
// They are still retried, because the page stays after a download or a cancelled navigation.

/** A failure this soon after the start of a navigation is attributed to it. */
const ABORT_MS = 1000;
/** After such a failure, so are the others in this time, unless a request succeeds. */
const NAVIGATION_MS = 30_000;
/** How `fetch`, and libraries such as Axios, describe a request that got no response. */
const NO_RESPONSE = /^TypeError|abort|network/i;

/** When the latest navigation started, and for how long after that failures are attributed to it. */
let startedAt = 0;
let excusedMs = 0;

/** Watches for navigations until `signal` aborts. */
export function watchLeaving(signal: AbortSignal): void {
  const noteLeaving = () => {
    startedAt = Infinity;
    excusedMs = ABORT_MS;
    // The page may ask the user to confirm. The timer runs once that dialog has closed.
    setTimeout(() => {
      startedAt = Date.now();
    });
  };
  globalThis.addEventListener?.("beforeunload", noteLeaving, { signal });
  // A page that returns from the back/forward cache can make requests again. Each caller needs its
  // own listener: a shared function is added only once, and the first caller's signal removes it.
  globalThis.addEventListener?.("pageshow", () => noteResponse(), { signal });
}

/** Call it when a request has got a response, which shows that the page can make requests. */
export function noteResponse(): void {
  excusedMs = Math.min(excusedMs, ABORT_MS);
}

/** Call it when a request has failed. Returns whether a navigation has probably caused that. */
export function blameNavigation(cause: unknown): boolean {
  const isLeaving = Date.now() < startedAt + excusedMs && NO_RESPONSE.test(String(cause));
  if (isLeaving) excusedMs = NAVIGATION_MS;
  return isLeaving;
}
