// The script that the {% live %} tag includes. It fetches the page and updates its blocks.
import { isFromPage, loadBaselines } from "./baseline.js";
import { findBlocks } from "./blocks.js";
import { watchEditors } from "./edits.js";
import { RELEASE_CHECK_MS } from "./forms.js";
import { type Fetched, type FetchOptions, startRefresher } from "./refresher.js";
import { getAddress, watchSwaps } from "./swaps.js";
import { listLiveBlocks, updateBlocks } from "./update.js";
import { readVisit } from "./visit.js";

declare const window: {
  tidegateStarted?: boolean;
  htmx?: { process?(element: Element): void; trigger?(element: Element, type: string): void };
};

/** Unlike DOMParser, XHR suits Trusted Types. */
function request(address: string, { signal, isEcho }: FetchOptions): Promise<XMLHttpRequest> {
  return new Promise((resolve) => {
    const xhr = new XMLHttpRequest();
    xhr.open("GET", address);
    xhr.responseType = "document";
    xhr.setRequestHeader("Accept", "text/html");
    xhr.setRequestHeader("Cache-Control", "no-cache");
    xhr.setRequestHeader("Tidegate-Refresh", "1");
    if (isEcho) xhr.setRequestHeader("Tidegate-Cause", "side-effect");
    xhr.onloadend = () => resolve(xhr);
    signal.addEventListener("abort", () => xhr.abort());
    xhr.send();
  });
}

async function fetchPage(options: FetchOptions): Promise<Fetched> {
  const address = getAddress();
  const { status, response, responseURL } = await request(address, options);
  await loadBaselines();
  if (!status || status >= 500 || status === 408 || status === 429) {
    throw new Error(`Cannot refresh the page: ${status || "network error"}.`);
  }
  const isDirect = status === 200 && responseURL === address;
  const isPage = isDirect || (status === 200 && response && sharesBlocks(response));
  const hasBlocks = response && findBlocks(response).length > 0;
  const expectsBlocks = findBlocks(document).some(isFromPage);
  const doubtful = expectsBlocks && (status === 404 || (isDirect && !hasBlocks));
  return { page: isPage ? response : null, doubtful };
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

  function apply(page: Document): boolean {
    if (page === document) {
      announce([]);
      return false;
    }
    const { added, retargeted, emptied, drafts } = updateBlocks(page);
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
    { listBlocks: listLiveBlocks, fetchPage, apply },
    readVisit(),
  );
  watchEditors();
  prepareBlocks();
}

// Each route serves this script, so a page can load it from several URLs.
if (!window.tidegateStarted) start();
window.tidegateStarted = true;
