// Decides when a Django page is refreshed. All of its blocks share one stream.
import { type Follower, follow } from "./follow.js";
import { backoff } from "./waits.js";

/** With the backoff, these take about four minutes. */
const MAX_RECHECKS = 20;

export interface Fetched {
  /** Null if the page is gone or forbidden. */
  page: Document | null;
  /** Whether a proxy may have sent it during a deploy, or a server may have died while sending. */
  doubtful: boolean;
}

export interface LivePage<T extends Fetched> {
  /** Returns the blocks to keep current. */
  listBlocks(): { channel?: string; signature?: string; every?: number }[];
  /** Rejects if the request should be retried. */
  fetchPage(context: { signal: AbortSignal }): Promise<T>;
  /** Updates the blocks. Returns whether it emptied a block that had a signature. */
  apply(page: Document, fetched: T): boolean;
}

export interface Refresher {
  /**
   * Call it after the document, its blocks or its address have changed. It discards a fetch in
   * progress, follows the channels that the blocks now have, and refreshes them.
   */
  sync(): void;
}

export function startRefresher<T extends Fetched>(live: LivePage<T>): Refresher {
  let follower: Follower | undefined;
  let followed = "";
  let refused = false;
  let refusals = 0;
  let rechecks = 0;
  let timer: ReturnType<typeof setTimeout> | undefined;

  function listSigned(): Map<string, string> {
    const blocks = live.listBlocks().filter(({ signature }) => signature);
    return new Map(
      blocks.map(({ channel = "", signature }) => [channel, `${channel}.${signature}`]),
    );
  }

  function buildStreamUrl(): URL {
    const url = new URL(".", import.meta.url);
    for (const signed of listSigned().values()) url.searchParams.append("signed", signed);
    return url;
  }

  function show(fetched: T): void {
    const { page, doubtful } = fetched;
    const emptied = page !== null && live.apply(page, fetched);
    const channels = page ? [...listSigned().keys()].sort().join() : "";
    if (!channels && !rechecks) document.dispatchEvent(new Event("tidegate:stop"));
    // Without Content-Length, a truncated page looks like one that has fewer blocks.
    rechecks = !channels && (doubtful || emptied) ? rechecks + 1 : 0;
    if (channels && channels === followed && !refused) {
      if (emptied) follower?.refresh();
      return;
    }
    follower?.close();
    clearTimeout(timer);
    if (channels) timer = setTimeout(start, refused ? backoff(refusals++) : 0);
    else if (rechecks && rechecks <= MAX_RECHECKS) timer = setTimeout(start, backoff(rechecks - 1));
  }

  function start(): void {
    follower?.close();
    clearTimeout(timer);
    followed = [...listSigned().keys()].sort().join();
    refused = false;
    // Hidden tabs would use up the browser's six connections per host.
    if (!(followed || rechecks) || document.hidden) return;
    follower = follow(buildStreamUrl, {
      load: live.fetchPage,
      onData: show,
      onStatus(status) {
        if (status === "open") refusals = 0;
      },
      onError(error) {
        if (error.status !== 403) console.warn(error);
        if (!error.fatal || !error.status) return;
        // After a 403, the page has new signatures. Other refusals can end with a deploy.
        refused = true;
        follower?.refresh();
      },
    });
  }

  document.addEventListener("visibilitychange", start);
  start();
  return {
    sync() {
      rechecks = 0;
      start();
    },
  };
}
