// The script that the {% live %} tag includes. It fetches the page and updates its blocks.
import { isFromPage, loadBaselines, readServerMs } from "./baseline.js";
import { type Block, findBlocks } from "./blocks.js";
import { watchEditors } from "./edits.js";
import { requestPage } from "./fetching.js";
import { RELEASE_CHECK_MS } from "./forms.js";
import { type Fetched, type FetchOptions, startRefresher } from "./refresher.js";
import { watchReleases } from "./releases.js";
import { getAddress, watchSwaps } from "./swaps.js";
import { listLiveBlocks, updateBlocks } from "./update.js";
import { readVisit } from "./visit.js";

declare const window: {
  tidegateStarted?: boolean;
  htmx?: { process?(element: Element): void; trigger?(element: Element, type: string): void };
};

async function fetchPage(options: FetchOptions): Promise<Fetched> {
  const address = getAddress();
  const { status, url, page, serverMs } = await requestPage(address, options);
  await loadBaselines();
  if (!status || status >= 500 || status === 408 || status === 429) {
    throw new Error(`Cannot refresh the page: ${status || "network error"}.`);
  }
  const isDirect = status === 200 && url === address;
  const isPage = isDirect || (status === 200 && page && sharesBlocks(page));
  const hasBlocks = page && findBlocks(page).length > 0;
  const expectsBlocks = findBlocks(document).some(isFromPage);
  // Another origin may be the login's, or that of a status page.
  const doubtful = expectsBlocks && (status === 404 || status === 302 || (isDirect && !hasBlocks));
  return {
    page: isPage ? page : null,
    doubtful,
    serverMs: page && Number.isNaN(serverMs) ? readServerMs(page) : serverMs,
  };
}

function sharesBlocks(page: Document): boolean {
  const tags = new Set(findBlocks(document).map(({ tag }) => tag));
  return findBlocks(page).some(({ tag, signature }) => signature && tags.has(tag));
}

/** The script would otherwise count in selectors such as :last-child. */
function removeScripts(): void {
  const scripts = document.querySelectorAll("script[data-tidegate]");
  for (const script of scripts) script.remove();
  // htmx can restore its snapshot of the body after a reload of a page that has no block.
  if (window.htmx && scripts[0]) document.body.append(scripts[0]);
}

function prepareBlocks(): void {
  removeScripts();
  loadBaselines();
}

function announce(added: Element[]): void {
  document.dispatchEvent(new CustomEvent("tidegate:refresh", { detail: { added } }));
}

function start(): void {
  let releaseTimer: ReturnType<typeof setInterval> | undefined;

  function apply(page: Document, forbidden?: Block[]): boolean {
    if (page === document) {
      announce([]);
      return false;
    }
    const { added, retargeted, emptied, drafts } = updateBlocks(page, forbidden);
    rememberBlocks();
    clearInterval(releaseTimer);
    if (drafts.staleBlocks.size) {
      releaseTimer = setInterval(() => {
        if (!drafts.canRelease()) return;
        clearInterval(releaseTimer);
        refresh();
      }, RELEASE_CHECK_MS);
    }
    for (const element of [...added, ...retargeted]) window.htmx?.process?.(element);
    for (const element of added) window.htmx?.trigger?.(element, "htmx:load");
    announce(added);
    return emptied;
  }

  const rememberBlocks = watchSwaps(() => {
    clearInterval(releaseTimer);
    prepareBlocks();
    sync();
  });
  const { sync, refresh } = startRefresher(
    { listBlocks: listLiveBlocks, fetchPage, findRelease: watchReleases(), apply },
    readVisit(),
  );
  watchEditors();
  prepareBlocks();
}

// Each route serves this script, so a page can load it from several URLs.
if (!window.tidegateStarted) start();
window.tidegateStarted = true;
