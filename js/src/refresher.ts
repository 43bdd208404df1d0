// Decides when a page is refreshed. Its signed channels share one stream, and each route has one.
import { findBlocks } from "./blocks.js";
import { watchChanges } from "./follow.js";
import { createLoader } from "./loader.js";
import { isQuiet, type Visit } from "./visit.js";
import { backoff } from "./waits.js";

/** With the backoff, these take about four minutes. */
const MAX_RECHECKS = 20;
/** Frequent swaps must not keep every fetch from being shown. */
const MAX_DISCARDS = 2;
/** Most replicas have caught up by then. */
const USUAL_LAG_MS = 1500;
/** How soon a response is offered again to a page that has postponed it. */
const POSTPONE_MS = 1000;
/** Stands in for the signature of a block that follows a route. */
const ROUTE = "route";
const STOPPED = "data-tidegate-stopped";

export interface Fetched {
  /** Null if the page is gone or forbidden. */
  page: Document | null;
  /** Whether a proxy may have sent it during a deploy, or a server may have died while sending. */
  doubtful: boolean;
}

export interface FetchOptions {
  signal: AbortSignal;
  /** Whether only the side effects of other refreshes have caused this one. */
  isEcho: boolean;
}

interface Marker {
  channel?: string;
  signature?: string;
  every?: number;
}

export interface LivePage {
  /** Returns the blocks to keep current. */
  listBlocks(): Marker[];
  /** Rejects if the request should be retried. */
  fetchPage(options: FetchOptions): Promise<Fetched>;
  /**
   * Updates the blocks. Returns whether it emptied a block that had a signature. `page` is the
   * document itself if the first refresh is skipped.
   */
  apply(page: Document): boolean;
}

export interface Refresher {
  /**
   * Call it after the document, its blocks or its address have changed. It discards a fetch in
   * progress, follows the channels that the blocks now have, and refreshes them.
   */
  sync(): void;
  /** Refreshes without a pause. */
  refresh(): void;
}

type Timer = ReturnType<typeof setTimeout> | undefined;

const readAddress = () => location.href.split("#")[0];

function mapSignatures(blocks: Marker[]): Map<string, string> {
  return new Map(
    blocks.flatMap((one) => (one.signature ? [[`${one.channel}`, one.signature]] : [])),
  );
}

/** With `visit`, the first refresh is skipped if the channels have been quiet since its start. */
export function startRefresher(live: LivePage, visit?: Visit): Refresher {
  // It outlives the streams, so loads are paced even if each one changes the channels.
  const loader = createLoader({ load, onData: show }, console.warn);
  let streams: ReturnType<typeof watchChanges>[] = [];
  /** Routes that have denied access. They are tried again after a swap, or when the tab is shown. */
  const denied = new Set<string>();
  /** The channels and routes of the streams. Empty once one is closed. */
  let followed = "";
  /** Consecutive refusals of the stream, and consecutive doubtful responses. */
  let refusals = 0;
  let rechecks = 0;
  /** Whether sync() was called during the current fetch, and how many fetches that has cost. */
  let overtaken = false;
  let discards = 0;
  /** The signatures in the latest response, with the address and the time of its request. */
  let latest: { signatures: Map<string, string>; address?: string; at: number } | undefined;
  /** Resumes a stream request that waits for new signatures. */
  let onRenewed: (() => void) | undefined;
  /** From the stream's headers; zero if absent. */
  let lifetimeMs = 0;
  let lagMs = 0;
  /** Whether the next load has another cause than the side effects of refreshes. */
  let hasOwnCause = false;
  /** How many streams have yet to report that they were quiet during the visit. */
  let unconfirmed = 0;
  let startTimer: Timer;
  /** Starts the next refresh by the clock, or offers a postponed one again. */
  let clockTimer: Timer;
  let lagTimers: Timer[] = [];

  /** Omits a channel that only a POST or a partial had: nothing renews its signature. */
  function listSigned(): [string, string][] {
    const own = mapSignatures(live.listBlocks());
    const signatures = latest && latest.address === readAddress() ? latest.signatures : own;
    return [...signatures].filter(([channel]) => own.has(channel) && !denied.has(channel));
  }

  function listChannels(): string {
    return `${listSigned()
      .map(([channel]) => channel)
      .sort()}`;
  }

  /** Returns Infinity if no block refreshes by the clock. */
  function findClockMs(): number {
    return 1000 * Math.min(...live.listBlocks().map(({ every }) => every ?? Infinity));
  }

  function requestLoad(isSideEffect = false): void {
    hasOwnCause ||= !isSideEffect;
    visit = undefined;
    loader.invalidate();
  }

  async function load({ signal }: { signal: AbortSignal }) {
    const isEcho = !hasOwnCause;
    overtaken = hasOwnCause = false;
    const [address, at] = [readAddress(), Date.now()];
    // A visit may have replaced the page since this load was requested.
    const needed = rechecks > 0 || live.listBlocks().length > 0;
    try {
      return {
        address,
        at,
        fetched: needed ? await live.fetchPage({ signal, isEcho }) : undefined,
      };
    } catch (error) {
      hasOwnCause ||= !isEcho; // for the retry
      throw error;
    }
  }

  /** Does the other jobs of a first refresh, once every stream has been quiet. */
  function confirmVisit({ address, at, durationMs }: Visit): void {
    if (--unconfirmed) return;
    visit = undefined;
    overtaken = false;
    loader.assumeDuration(durationMs);
    // Not now, because it can close the stream that is calling.
    clockTimer = setTimeout(show, 0, { address, at, fetched: { page: document, doubtful: false } });
  }

  function show({ address, at, fetched }: Awaited<ReturnType<typeof load>>): void {
    if (!fetched) return;
    if (address !== readAddress() || (overtaken && discards++ < MAX_DISCARDS)) {
      requestLoad();
      return;
    }
    discards = 0;
    const { page, doubtful } = fetched;
    latest = { signatures: mapSignatures(page ? findBlocks(page) : []), address, at };
    onRenewed?.();
    clearTimeout(clockTimer);
    // A page cannot postpone the loss of its access.
    const cancelable = latest.signatures.size > 0 || !mapSignatures(live.listBlocks()).size;
    if (page && !document.dispatchEvent(new Event("tidegate:before-refresh", { cancelable }))) {
      clockTimer = setTimeout(show, POSTPONE_MS, { address, at, fetched });
      return;
    }
    const emptied = page !== null && live.apply(page);
    const channels = listChannels();
    const clockMs = page ? findClockMs() : Infinity;
    const stopped = !channels && clockMs === Infinity;
    document.documentElement.toggleAttribute(STOPPED, stopped);
    if (stopped && !rechecks) document.dispatchEvent(new Event("tidegate:stop"));
    // Without Content-Length, a truncated page looks like one that has fewer blocks.
    rechecks = !channels && (doubtful || emptied) ? rechecks + 1 : 0;

    const recheckMs = rechecks && rechecks <= MAX_RECHECKS ? backoff(rechecks - 1) : Infinity;
    const delay = Math.min(clockMs, recheckMs);
    if (delay < Infinity) clockTimer = setTimeout(() => requestLoad(), delay);

    if (channels && channels === followed) {
      if (emptied) requestLoad();
      return;
    }
    stop();
    if (channels) startTimer = setTimeout(start, refusals && backoff(refusals - 1));
  }

  /** Refreshes now, and again when a replica must have caught up. A later change restarts that. */
  function invalidate(isSideEffect?: boolean): void {
    requestLoad(isSideEffect);
    if (!lagMs) return;
    lagTimers.forEach(clearTimeout);
    lagTimers = [USUAL_LAG_MS, lagMs + 1000].map((ms) => setTimeout(requestLoad, ms, isSideEffect));
  }

  /** Requests the stream. Only a refresh renews signatures, because the view authorizes them. */
  async function sendSigned(url: URL, init: RequestInit): Promise<Response> {
    // A signature's time is rounded down to the second.
    if (latest && lifetimeMs && Date.now() - latest.at > 0.9 * lifetimeMs - 1000) {
      requestLoad();
      await new Promise<void>((resolve) => {
        onRenewed = resolve;
      });
    }
    const query = new URLSearchParams(url.search);
    for (const signed of listSigned()) query.append("signed", signed.join("."));
    const response = await fetch(new URL(`?${query}`, url), init);
    if (response.ok) {
      lifetimeMs = 1000 * Number(response.headers.get("Tidegate-Signature-Lifetime"));
      lagMs = 1000 * Number(response.headers.get("Tidegate-Replica-Lag"));
    }
    return response;
  }

  async function sendToRoute(route: string, url: URL, init: RequestInit): Promise<Response> {
    const response = await fetch(url, init);
    const { status, redirected, headers } = response;
    const isLoginPage =
      redirected && status === 200 && /html/.test(`${headers.get("Content-Type")}`);
    if (status === 401 || status === 403 || isLoginPage) denied.add(route);
    return response;
  }

  function stop(): void {
    for (const stream of streams) stream.close();
    followed = "";
    for (const timer of [startTimer, ...lagTimers]) clearTimeout(timer);
  }

  /** Opens the streams, which causes a refresh even if they fail. */
  function start(): void {
    stop();
    followed = listChannels();
    const routes = listSigned().map(([route, signature]) => (signature === ROUTE ? route : ""));
    streams = [...new Set(routes)].map(openStream);
    unconfirmed = streams.length;
  }

  /** Follows a route or, without one, the signed channels. */
  function openStream(route: string) {
    /** The response's answer to `tidegate_quiet`. */
    let quiet: string | null = null;

    async function send(url: URL, init: RequestInit): Promise<Response> {
      const target = new URL(url);
      if (visit) target.searchParams.set("tidegate_quiet", "1");
      const response = await (route ? sendToRoute(route, target, init) : sendSigned(target, init));
      quiet = response.headers.get("Tidegate-Quiet");
      return response;
    }

    function isCurrent(): boolean {
      if (!visit || !quiet || !isQuiet(visit, quiet, lagMs)) return false;
      confirmVisit(visit);
      return true;
    }

    return watchChanges(
      route ? decodeURIComponent(route) : new URL(".", import.meta.url),
      {
        send,
        // A hidden tab then renders at most once per poll.
        keepOpen: false,
        onStatus(status) {
          if (status === "open") refusals = 0;
        },
        onError(error) {
          if (error.status !== 403) console.warn(error);
          if (!error.fatal || !error.status) return;
          // After a 403, the page has new signatures. Other refusals can end with a deploy.
          refusals++;
          followed = "";
          requestLoad();
        },
      },
      { ...loader, invalidate, isCurrent: visit && isCurrent },
    );
  }

  function sync(): void {
    overtaken = true;
    rechecks = 0;
    denied.clear();
    document.documentElement.removeAttribute(STOPPED);
    clearTimeout(clockTimer);
    if (listChannels() !== followed) {
      start();
      if (followed) return;
    }
    if (isLive()) requestLoad();
  }

  function isLive(): boolean {
    return live.listBlocks().some(({ signature, every }) => signature || every);
  }

  // The user may have logged in or out in another tab.
  document.addEventListener("visibilitychange", () => {
    if (document.hidden || !(rechecks || isLive())) return;
    denied.clear();
    if (streams.some(({ status }) => status === "closed")) followed = "";
    requestLoad();
  });
  sync();
  return {
    sync() {
      visit = undefined;
      sync();
    },
    refresh() {
      requestLoad();
      loader.refresh();
    },
  };
}
