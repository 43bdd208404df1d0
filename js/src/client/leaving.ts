// WebKit and Firefox fail a page's requests as soon as a navigation starts, long before `pagehide`.
// Such a failure is not reported. It is still retried, because the page stays after a download.

/** For how long after the start of a navigation a failure is attributed to it. */
const LEAVING_MS = 1000;

let leavingUntil = 0;

/** Watches for navigations until `signal` aborts. */
export function watchLeaving(signal: AbortSignal): void {
  const noteLeaving = () => {
    leavingUntil = Infinity;
    // The page may ask the user to confirm. The timer runs once that dialog has closed.
    setTimeout(() => {
      leavingUntil = Date.now() + LEAVING_MS;
    });
  };
  globalThis.addEventListener?.("beforeunload", noteLeaving, { signal });
}

export function isLeaving(): boolean {
  return Date.now() < leavingUntil;
}
