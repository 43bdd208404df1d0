// The streams of a page. Its signed channels share one, and each route has one.

import type { TidegateError } from "../client/errors.js";
import { watchChanges } from "../client/follow.js";
import type { Loader } from "../client/loader.js";
import { fetchStream, REDIRECT_STATUS } from "../client/redirects.js";
import { backoff } from "../client/waits.js";
import { getGuard } from "./guards.js";
import { abandonSearch, isSearching } from "./searches.js";
import type { Signatures } from "./signatures.js";
import { isQuiet, type Visit } from "./visit.js";

/** Most replicas have caught up by then. */
const USUAL_LAG_MS = 1500;
/** Added to the lag that the server reports. */
const LAG_MARGIN_MS = 1000;
/** Stands in for the signature of a block that follows a route. */
const ROUTE = "route";
/** The mark of an event that a refresh has published; see gateway/publish/side_effects.py. */
const FROM_REFRESH = 1;

export type Timer = ReturnType<typeof setTimeout> | undefined;

export interface Subscriber {
  loader: Loader;
  requestLoad(isSideEffect?: boolean): void;
  showStatus(): void;
  /** Called instead of the first refresh, if every stream was quiet during the visit. */
  confirmVisit(visit: Visit): void;
}

/** Turns a redirect without a response into a refusal, which refreshes the page. */
async function requestStream(url: URL, init: RequestInit, route = ""): Promise<Response> {
  try {
    return await fetchStream(url, init, getGuard(route));
  } catch (error) {
    if ((error as TidegateError).status === REDIRECT_STATUS)
      return new Response("", { status: 401 });
    throw error;
  }
}

export class Subscriptions {
  /** The channels and routes of the streams. Empty once one is closed. */
  followed = "";
  /** Set while the first refresh may still be skipped. */
  visit?: Visit;
  #signatures: Signatures;
  #subscriber: Subscriber;
  #streams: ReturnType<typeof watchChanges>[] = [];
  /** Consecutive refusals of a stream. */
  #refusals = 0;
  /** How many streams have yet to report that they were quiet during the visit. */
  #unconfirmed = 0;
  /** The replica's lag, from the stream's headers; zero if absent. */
  #lagMs = 0;
  /** The refreshes that follow the latest change, while a replica may be behind. */
  #lagTimers: Timer[] = [];
  /** Runs during the backoff of `reopen`. */
  #startTimer: Timer;

  constructor(signatures: Signatures, subscriber: Subscriber) {
    this.#signatures = signatures;
    this.#subscriber = subscriber;
  }

  /** A page without channels counts as "open". */
  readState(): "connecting" | "open" | "reconnecting" {
    const isWaiting = !this.followed && this.#signatures.describeChannels();
    if (isWaiting) return this.#refusals ? "reconnecting" : "connecting";
    if (this.followed && this.#hasStatus("reconnecting")) return "reconnecting";
    return this.#hasStatus("connecting") ? "connecting" : "open";
  }

  /** Opens the streams, which causes a refresh even if they fail. */
  openAll(): void {
    this.#closeAll();
    this.followed = this.#signatures.describeChannels();
    // All signed channels get the empty route, and so share a stream.
    const routes = this.#signatures
      .listSigned()
      .map(([route, signature]) => (signature === ROUTE ? route : ""));
    this.#streams = [...new Set(routes)].map((route) => this.#open(route));
    this.#unconfirmed = this.#streams.length;
  }

  /** Closes the streams, and opens those of the current channels after the refusals' backoff. */
  reopen(): void {
    this.#closeAll();
    if (!this.#signatures.describeChannels()) return;
    const delay = this.#refusals ? backoff(this.#refusals - 1) : 0;
    this.#startTimer = setTimeout(() => this.openAll(), delay);
  }

  /** Makes the next response reopen the streams if one has ended. */
  forgetClosed(): void {
    if (this.#hasStatus("closed")) this.followed = "";
  }

  #hasStatus(wanted: string): boolean {
    return this.#streams.some(({ status }) => status === wanted);
  }

  #closeAll(): void {
    for (const stream of this.#streams) stream.close();
    this.followed = "";
    for (const timer of [this.#startTimer, ...this.#lagTimers]) clearTimeout(timer);
  }

  /** Refreshes now, and again when a replica must have caught up. A later change restarts that. */
  #invalidate(isSideEffect?: boolean): void {
    const { requestLoad } = this.#subscriber;
    requestLoad(isSideEffect);
    if (!this.#lagMs) return;
    this.#lagTimers.forEach(clearTimeout);
    const delays = [USUAL_LAG_MS, this.#lagMs + LAG_MARGIN_MS];
    this.#lagTimers = delays.map((ms) => setTimeout(requestLoad, ms, isSideEffect));
  }

  async #sendSigned(url: URL, init: RequestInit): Promise<Response> {
    const signatures = this.#signatures;
    if (signatures.areExpiring()) {
      this.#subscriber.requestLoad();
      await signatures.waitForRenewal();
    }
    const query = new URLSearchParams(url.search);
    for (const signed of signatures.listSigned()) query.append("signed", signed.join("."));
    const response = await requestStream(new URL(`?${query}`, url), init);
    if (response.ok) {
      signatures.lifetimeMs = 1000 * Number(response.headers.get("Tidegate-Signature-Lifetime"));
      this.#lagMs = 1000 * Number(response.headers.get("Tidegate-Replica-Lag"));
    }
    return response;
  }

  async #sendToRoute(route: string, url: URL, init: RequestInit): Promise<Response> {
    const response = await requestStream(url, init, route);
    const { status, redirected, headers } = response;
    const isLoginPage =
      redirected && status === 200 && /html/.test(`${headers.get("Content-Type")}`);
    if (status === 401 || status === 403 || isLoginPage) this.#signatures.deniedRoutes.add(route);
    return response;
  }

  /** Follows a route or, without one, the signed channels. */
  #open(route: string) {
    const { loader, requestLoad, showStatus, confirmVisit } = this.#subscriber;
    /** The response's answer to `tidegate_quiet`. */
    let quiet: string | null = null;

    const send = async (url: URL, init: RequestInit) => {
      const target = new URL(url);
      if (this.visit) target.searchParams.set("tidegate_quiet", "1");
      const response = await (route
        ? this.#sendToRoute(route, target, init)
        : this.#sendSigned(target, init));
      quiet = response.headers.get("Tidegate-Quiet");
      return response;
    };

    /** Whether this stream was quiet during the visit. The last such stream confirms the visit. */
    const isCurrent = () => {
      if (!this.visit || !quiet || !isQuiet(this.visit, quiet, this.#lagMs)) return false;
      this.#unconfirmed--;
      if (!this.#unconfirmed) confirmVisit(this.visit);
      return true;
    };

    return watchChanges(
      route ? decodeURIComponent(route) : new URL(".", import.meta.url),
      {
        send,
        // A hidden tab then renders at most once per poll.
        keepOpen: false,
        onEvent: (event) => {
          // The refresh may have been this page's. Its search is then an action, and must not recur.
          if (event._meta?.["tidegate-side-effect"] === FROM_REFRESH && isSearching())
            abandonSearch();
        },
        onStatus: (status) => {
          if (status === "open") this.#refusals = 0;
          showStatus();
        },
        onError: (error) => {
          // Signatures expire in normal use, and the next request renews them.
          if (error.status !== 403 && error.code !== "token_expired") console.warn(error);
          if (!error.fatal || !error.status) return;
          // After a 403, the page has new signatures. Other refusals can end with a deploy.
          this.#refusals++;
          this.followed = "";
          showStatus();
          requestLoad();
        },
      },
      {
        ...loader,
        invalidate: (isSideEffect) => this.#invalidate(isSideEffect),
        isCurrent: this.visit && isCurrent,
      },
    );
  }
}
