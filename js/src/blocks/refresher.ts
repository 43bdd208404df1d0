// Decides when a page is refreshed, and reports whether it is live.

import { createLoader, type Loader } from "../client/loader.js";
import { dom } from "../dom.js";
import { type Block, findBlocks, hasSplitBlock, isLive } from "../merge/blocks.js";
import { isCovered } from "./baseline.js";
import type { FetchOptions } from "./fetching.js";
import { getGuard } from "./guards.js";
import { Rechecks } from "./rechecks.js";
import { SAME_RELEASE, type Verdict } from "./releases.js";
import type { Fetched } from "./responses.js";
import { getRefreshUrl } from "./searches.js";
import { mapSignatures, Signatures } from "./signatures.js";
import { Subscriptions, type Timer } from "./subscriptions.js";
import type { Visit } from "./visit.js";
import { warnOnce } from "./warnings.js";

/** Frequent swaps must not keep every fetch from being shown. */
const MAX_DISCARDS = 2;
/** How soon a response is offered again to a page that has postponed it. */
const POSTPONE_MS = 1000;
/** Shows the writes that publish nothing. In Django, the expiry of signatures does that. */
const ROUTE_REFRESH_MS = 600_000;
/** A longer timer would fire at once. */
const MAX_TIMER_MS = 2 ** 31 - 1;
const STOPPED = "data-tidegate-stopped";
export const STATUS = "data-tidegate-status";

export interface LivePage {
  /** Returns the blocks to keep current. */
  listBlocks(): Block[];
  /** Rejects if the request should be retried. */
  fetchPage(options: FetchOptions): Promise<Fetched>;
  /** Compares a response with the document. If they differ, the page may reload. */
  judgeRelease(page: Document): Verdict;
  /**
   * Updates the blocks, except those in `withheld`. Returns whether it emptied one that had a
   * signature. `page` is the document itself if the first refresh is skipped.
   */
  applyPage(page: Document, withheld: Block[]): boolean;
}

/** A response, with the address and the time of its request. */
interface Load {
  address: string;
  at: number;
  /** Missing if the page had nothing to refresh. */
  fetched?: Fetched;
}

const root = dom(document).documentElement;

export class Refresher {
  #live: LivePage;
  /** It outlives the streams, so loads are paced even if each one changes the channels. */
  #loader: Loader;
  #signatures: Signatures;
  #subscriptions: Subscriptions;
  #rechecks = new Rechecks();
  /** Whether sync() was called during the current fetch, and how many fetches that has cost. */
  #isOvertaken = false;
  #discards = 0;
  /** Whether the next load has another cause than the side effects of refreshes. */
  #hasOwnCause = false;
  /** What keeps the page from being current, apart from its streams. */
  #hasFailedLoad = false;
  #isCached = false;
  #verdict = SAME_RELEASE;
  /** Of the latest response. A block that was empty may be split only there. */
  #hasSplitBlock = false;
  /** Whether the latest load failed or was doubtful, as during a maintenance. */
  #wasUnavailable = false;
  /** Set while the address is that of a modal, and lacks the blocks. The next sync() clears it. */
  #isPaused = false;
  /** Starts the next refresh by the clock, or offers a postponed one again. */
  #timer: Timer;
  /** Calls `#checkAccess` when a redirect may be followed again. */
  #redirectTimer: Timer;
  /** When `#checkAccess` last refreshed. A pause that had ended by then needs no further check. */
  #accessCheckedAt = 0;

  /** With `visit`, the first refresh is skipped if the channels have been quiet since its start. */
  constructor(live: LivePage, visit?: Visit) {
    this.#live = live;
    this.#loader = createLoader(
      { load: ({ signal }) => this.#load(signal), onData: (load) => this.#receive(load) },
      console.warn,
      ({ fetched }) => fetched?.serverMs,
    );
    this.#signatures = new Signatures(live.listBlocks);
    this.#subscriptions = new Subscriptions(this.#signatures, {
      loader: this.#loader,
      requestLoad: (isSideEffect) => this.#requestLoad(isSideEffect),
      showStatus: () => this.#showStatus(),
      confirmVisit: (confirmed) => this.#confirmVisit(confirmed),
    });
    // The user may have logged in or out in another tab.
    dom(document).addEventListener("visibilitychange", () => this.#checkAccess());
    this.sync(visit);
  }

  /**
   * Call it after the document, its blocks or its address have changed. It discards a fetch in
   * progress, follows the channels that the blocks now have, and refreshes them.
   */
  sync(visit?: Visit): void {
    const subscriptions = this.#subscriptions;
    subscriptions.visit = visit;
    this.#isOvertaken = true;
    this.#isPaused = false;
    this.#rechecks.reset();
    this.#verdict = SAME_RELEASE;
    this.#hasSplitBlock = false;
    this.#signatures.deniedRoutes.clear();
    dom(root).removeAttribute(STOPPED);
    clearTimeout(this.#timer);
    if (this.#signatures.describeChannels() !== subscriptions.followed) {
      subscriptions.openAll();
      if (subscriptions.followed) return;
    }
    if (this.#isLive()) this.#requestLoad();
    else this.#showStatus();
  }

  /** Refreshes without a pause. */
  refresh(): void {
    this.#requestLoad();
    this.#loader.refresh();
  }

  /** Requests the page and its denied routes again, unless the tab is hidden. */
  #checkAccess(): void {
    if (dom(document).hidden || !(this.#rechecks.isChecking || this.#isLive())) return;
    this.#accessCheckedAt = Date.now();
    this.#signatures.deniedRoutes.clear();
    this.#subscriptions.forgetClosed();
    this.#requestLoad();
  }

  #isLive(): boolean {
    return this.#live.listBlocks().some(isLive);
  }

  /** Whether refreshes cannot reach a live block, because of its markup or as the address lacks it. */
  #hasUnreachableBlock(): boolean {
    const countLive = (blocks: Block[]) => blocks.filter(isLive).length;
    const isAbsent = countLive(this.#live.listBlocks()) < countLive(findBlocks(document));
    return this.#hasSplitBlock || hasSplitBlock(document) || (isAbsent && !this.#isPaused);
  }

  /** Leaves the attribute as it is while a stream connects for the first time. */
  #showStatus(): void {
    const state = this.#subscriptions.readState();
    const { release, withheld } = this.#verdict;
    const hasOutdatedBlock = release === "other" && withheld.some(isLive);
    const isRetrying = this.#hasFailedLoad || this.#isCached || state === "reconnecting";
    const hasStuckBlock =
      hasOutdatedBlock || this.#signatures.hasDeniedBlock() || this.#hasUnreachableBlock();
    if (dom(root).hasAttribute(STOPPED) || hasStuckBlock) dom(root).setAttribute(STATUS, "stopped");
    else if (isRetrying) dom(root).setAttribute(STATUS, "reconnecting");
    else if (this.#isPaused || !this.#isLive()) dom(root).removeAttribute(STATUS);
    else if (state === "open") dom(root).setAttribute(STATUS, "live");
  }

  #requestLoad(isSideEffect = false): void {
    this.#hasOwnCause ||= !isSideEffect;
    this.#subscriptions.visit = undefined;
    this.#loader.invalidate();
  }

  async #load(signal: AbortSignal): Promise<Load> {
    const isSideEffect = !this.#hasOwnCause;
    this.#hasOwnCause = false;
    this.#isOvertaken = false;
    const load: Load = { address: getRefreshUrl(), at: Date.now() };
    // A visit may have replaced the page since this load was requested.
    if (!this.#rechecks.isChecking && !this.#live.listBlocks().length) return load;
    try {
      return { ...load, fetched: await this.#live.fetchPage({ signal, isSideEffect }) };
    } catch (error) {
      this.#hasOwnCause ||= !isSideEffect; // for the retry
      this.#hasFailedLoad = true;
      this.#wasUnavailable = true;
      this.#showStatus();
      throw error;
    }
  }

  /** Does the other jobs of a first refresh. */
  #confirmVisit({ address, at, durationMs, serverMs }: Visit): void {
    this.#subscriptions.visit = undefined;
    this.#isOvertaken = false;
    this.#loader.assumeDuration(durationMs, serverMs);
    // Not now, because it can close the stream that is calling.
    this.#timer = setTimeout(() => this.#receive({ address, at, fetched: { page: document } }));
  }

  #receive({ address, at, fetched }: Load): void {
    this.#hasFailedLoad = false;
    if (!fetched) return;
    if (address !== getRefreshUrl() || (this.#isOvertaken && this.#discards++ < MAX_DISCARDS)) {
      this.#requestLoad();
      return;
    }
    this.#discards = 0;
    const { page, doubtful = false, isCached = false } = fetched;
    const signed = mapSignatures(page ? findBlocks(page) : []);
    this.#signatures.renew(signed, address, at);
    // Whatever replaced the page may also have answered for its routes.
    if (this.#wasUnavailable && signed.size) this.#signatures.deniedRoutes.clear();
    this.#wasUnavailable = doubtful;
    this.#isCached = isCached;
    this.#hasSplitBlock = !!page && hasSplitBlock(page);
    if (isCached)
      warnOnce(
        "A cache has answered a refresh. Exclude requests with the header Tidegate-Refresh.",
      );
    this.#verdict = page && page !== document ? this.#live.judgeRelease(page) : SAME_RELEASE;
    // A page cannot postpone the loss of its access.
    this.#offer(fetched, signed.size > 0 || !mapSignatures(this.#live.listBlocks()).size);
  }

  /** Applies a response, unless the page postpones it. */
  #offer(fetched: Fetched, cancelable: boolean): void {
    clearTimeout(this.#timer);
    const { page } = fetched;
    const { withheld } = this.#verdict;
    const isAllWithheld = withheld.length > 0 && withheld.length >= findBlocks(document).length;
    const changesBlocks = page !== null && !isAllWithheld;
    if (
      changesBlocks &&
      !dom(document).dispatchEvent(new Event("tidegate:before-refresh", { cancelable }))
    ) {
      this.#timer = setTimeout(() => this.#offer(fetched, cancelable), POSTPONE_MS);
    } else {
      const emptied = changesBlocks && this.#live.applyPage(page, withheld);
      this.#planNext(fetched, emptied);
    }
    this.#showStatus();
  }

  /** After a response, sets the clock and follows the channels that are left. */
  #planNext({ page, doubtful }: Fetched, emptied: boolean): void {
    const channels = this.#signatures.describeChannels();
    const intervals = page ? this.#live.listBlocks().map(({ every }) => every ?? Infinity) : [];
    const clockMs = 1000 * Math.min(...intervals);
    const isOtherRelease = this.#verdict.release !== "same";
    const isIdle = !channels && clockMs === Infinity && !isOtherRelease;
    this.#isPaused = isIdle && isCovered();
    this.#markStopped(isIdle && !this.#isPaused);

    // Without Content-Length, a truncated page looks like one that has fewer blocks.
    // During a deploy, the next response may come from this page's release again.
    // A cache may have renewed its copy by then.
    const needsRecheck = isOtherRelease || this.#isCached || (!channels && (doubtful || emptied));
    const hasRoute = this.#signatures.listSigned().some(([, signature]) => signature === "route");
    const routeMs = hasRoute ? ROUTE_REFRESH_MS : Infinity;
    const delay = Math.min(clockMs, routeMs, this.#rechecks.planNext(needsRecheck));
    if (delay < Infinity) this.#timer = setTimeout(() => this.#requestLoad(), delay);
    this.#planRedirectCheck(delay < Infinity);

    if (!channels || channels !== this.#subscriptions.followed) this.#subscriptions.reopen();
    else if (emptied) this.#requestLoad();
  }

  /** The pause after a redirect outlasts the rechecks, and the page or a route may have moved. */
  #planRedirectCheck(hasNextRefresh: boolean): void {
    clearTimeout(this.#redirectTimer);
    // A route that has never worked probably needs a login that this visitor lacks.
    const guards = [...this.#signatures.deniedRoutes]
      .map(getGuard)
      .filter((guard) => guard.workingTarget !== undefined);
    if (this.#rechecks.isChecking && !hasNextRefresh) guards.push(getGuard(getRefreshUrl()));
    const paused = guards.filter(
      (guard) => guard.needsCheck && guard.pauseEndsAt > this.#accessCheckedAt,
    );
    const endsAt = Math.min(...paused.map((guard) => guard.pauseEndsAt));
    const delay = endsAt - Date.now();
    if (delay >= MAX_TIMER_MS) return;
    this.#redirectTimer = setTimeout(() => {
      for (const guard of paused) {
        if (guard.pauseEndsAt <= Math.max(endsAt, Date.now())) guard.wasChecked = true;
      }
      this.#checkAccess();
    }, delay);
  }

  #markStopped(isStopped: boolean): void {
    const wasAnnounced = this.#rechecks.isChecking && dom(root).hasAttribute(STOPPED);
    dom(root).toggleAttribute(STOPPED, isStopped);
    this.#showStatus();
    if (isStopped && !wasAnnounced) dom(document).dispatchEvent(new Event("tidegate:stop"));
  }
}
