// The script that the {% live %} tag includes. It fetches the page and updates its blocks.
import { isFromPage, loadBaselines } from "./baseline.js";
import { type Block, findBlocks } from "./blocks.js";
import { watchEditors } from "./edits.js";
import { type FetchOptions, requestPage } from "./fetching.js";
import { RELEASE_CHECK_MS } from "./forms.js";
import { Refresher } from "./refresher.js";
import { watchReleases } from "./releases.js";
import { classifyResponse, type Fetched } from "./responses.js";
import { getAddress, watchSwaps } from "./swaps.js";
import { listLiveBlocks, updateBlocks } from "./update.js";
import { readVisit } from "./visit.js";

declare const window: {
  tidegateStarted?: boolean;
  htmx?: { process?(element: Element): void; trigger?(element: Element, type: string): void };
};

async function fetchPage(options: FetchOptions): Promise<Fetched> {
  const address = getAddress();
  const response = await requestPage(address, options);
  await loadBaselines();
  const shown = findBlocks(document);
  return classifyResponse(response, address, shown, shown.some(isFromPage));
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

  function applyPage(page: Document, forbidden?: Block[]): boolean {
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
        refresher.refresh();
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
    refresher.sync();
  });
  const refresher = new Refresher(
    { listBlocks: listLiveBlocks, fetchPage, findRelease: watchReleases(), applyPage },
    readVisit(),
  );
  watchEditors();
  prepareBlocks();
}

// Each route serves this script, so a page can load it from several URLs.
if (!window.tidegateStarted) start();
window.tidegateStarted = true;
