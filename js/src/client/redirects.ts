// Keeps retries away from a login page. Each load of that page can restart the login that the user
// has begun in another tab.
//
// A redirect is a dead end if it does not lead to the expected page or stream. A browser reveals
// where a redirect leads only by following it. So after a dead end, requests merely check whether
// the URL still redirects. If the URL has worked through a redirect, they also check its target.

import { TidegateError } from "./errors.js";

/** If no check can tell, a redirect is followed again after this pause, which then doubles. */
const FIRST_PAUSE_MS = 60_000;
/** The same if the checks suggest a logout. They are wrong if the URL has moved, so it must end. */
const FIRST_LOGOUT_PAUSE_MS = 600_000;
/** Stands for any redirect that was not followed, because browsers hide its status. */
export const REDIRECT_STATUS = 302;

/** Requests `url` without following a redirect. Rejects after a network error. */
export async function isRedirected(url: URL | string, init: RequestInit): Promise<boolean> {
  const response = await fetch(url, { ...init, redirect: "manual" });
  response.body?.cancel().catch(() => {});
  return response.type === "opaqueredirect";
}

/** Remembers where the requests for one URL have ended. */
export class RedirectGuard {
  /** Where a redirect led when the URL last worked. Empty without one, and unset until it works. */
  workingTarget: string | undefined;
  /** The dead ends since then, and the time of the latest. */
  #deadEnds = 0;
  #deadEndAt = 0;
  /** Whether a dead end suggests a logout. With a working target, `mayFollow` finds that out. */
  #seemsLoggedOut = false;

  get hasDeadEnd(): boolean {
    return this.#deadEnds > 0;
  }

  /** When the pause after the latest dead end is over. */
  get pauseEndsAt(): number {
    const firstPauseMs = this.#seemsLoggedOut ? FIRST_LOGOUT_PAUSE_MS : FIRST_PAUSE_MS;
    return this.#deadEndAt + firstPauseMs * 2 ** (this.#deadEnds - 1);
  }

  noteSuccess(target: string): void {
    this.workingTarget = target;
    this.#seemsLoggedOut = target === "";
    this.#deadEnds = 0;
  }

  noteDeadEnd(): void {
    this.#deadEnds++;
    this.#deadEndAt = Date.now();
  }

  /** Returns whether to follow the URL's redirect in spite of a dead end. */
  async mayFollow(init: RequestInit): Promise<boolean> {
    const target = this.workingTarget;
    if (target) this.#seemsLoggedOut = await isRedirected(target, init);
    // After a further dead end, a working target proves nothing: it may need no login.
    if (target && !this.#seemsLoggedOut && this.#deadEnds === 1) return true;
    return Date.now() >= this.pauseEndsAt;
  }
}

/** Like `fetch`, but rejects with `REDIRECT_STATUS` if it cannot or must not follow a redirect. */
export async function fetchStream(
  url: URL,
  init: RequestInit,
  guard: RedirectGuard,
): Promise<Response> {
  const target = new URL(guard.workingTarget || url);
  // Only a browser shares its login with other tabs. And a check of a target on another origin
  // would send it the Authorization header, which a redirect omits.
  if (!globalThis.location || target.origin !== url.origin) return fetch(url, init);

  let response = guard.hasDeadEnd ? await fetch(url, { ...init, redirect: "manual" }) : undefined;
  if (response?.type === "opaqueredirect") {
    if (!(await guard.mayFollow(init))) throw createRedirectError(url);
    response = undefined;
  }
  try {
    response ??= await fetch(url, init);
  } catch (error) {
    // A redirect to a login on another origin looks like a network error.
    if (init.signal?.aborted || !(await isRedirected(url, init))) throw error;
    guard.noteDeadEnd();
    throw createRedirectError(url);
  }

  const { ok, status, redirected, headers } = response;
  if (ok && /event-stream/i.test(`${headers.get("Content-Type")}`)) {
    guard.noteSuccess(redirected ? response.url : "");
  } else if (redirected && new URL(response.url).pathname !== target.pathname) {
    // Until the URL has worked, a 4xx may be the stream's own refusal, as of an expired token.
    const isOtherPage = ok || (status < 500 && guard.workingTarget !== undefined);
    if (isOtherPage) guard.noteDeadEnd();
  }
  return response;
}

function createRedirectError(url: URL): TidegateError {
  const message = `${url.pathname} was redirected, probably to a login page.`;
  return new TidegateError("network", message, false, REDIRECT_STATUS);
}
