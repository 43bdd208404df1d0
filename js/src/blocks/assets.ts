// Notices that a response has replaced one of the page's stylesheets or scripts.
//
// An added asset does not count, because data can add it. Nor does one that the page has loaded
// itself, such as a theme. A query string is ignored once it has changed in two consecutive
// responses, or has returned to an earlier value. So a ?v= that each worker chooses at its start
// can cause a reload, but not an endless series.
import { dom } from "../dom.js";
import { findBlocks, isInBlock } from "../merge/blocks.js";
import { stripQuery } from "./swaps.js";

/** In sessionStorage: the URLs that this tab had before it last reloaded itself. */
const FORMER = "tidegate-assets";
/** The browser then records no more requests, unless the page has enlarged its buffer. */
const FULL_TIMING_BUFFER = 250;

/** "suspect" needs another response, which tells a deploy from a URL that always changes. */
export type Release = "same" | "suspect" | "other";

/** The URLs of stylesheets and scripts, each with its element's name. */
type Assets = Map<string, string>;

/** Omits those in blocks, which depend on data, and those that a script has probably added. */
function listAssets(page: Document): Assets {
  const blocks = findBlocks(page);
  const assets: Assets = new Map();
  const selector = "link[rel~=stylesheet][href], script[src]:not([data-tidegate], [async])";
  for (const element of dom(page).querySelectorAll<HTMLScriptElement & HTMLLinkElement>(selector)) {
    const isInjected = page === document && element.async;
    const dependsOnData = blocks.some((block) => isInBlock(block, element));
    if (!dependsOnData && !isInjected && !element.closest("noscript")) {
      assets.set(element.href ?? element.src, element.localName);
    }
  }
  return assets;
}

export class AssetWatcher {
  /** What the browser had requested when this script started. */
  #requested = performance.getEntriesByType("resource").map(({ name }) => name);
  /** The assets of this release. Without the list of requests, the document cannot tell them. */
  #known: Assets = this.#requested.length < FULL_TIMING_BUFFER ? listAssets(document) : new Map();
  /** The assets that have replaced known ones in the last response. */
  #suspects: string[] = [];
  /** Paths that differ between requests, or whose query string does. */
  #volatile = new Set<string>();
  /** The known URLs that responses lacked, here or before the reload. */
  #former: string[] = [];

  constructor() {
    try {
      this.#former = JSON.parse(sessionStorage.getItem(FORMER) ?? "[]");
    } catch {} // without the storage, the page does not reload either
  }

  /** Takes the assets of `page` for those of this release. */
  accept(page: Document): void {
    this.#known = listAssets(page);
  }

  /** Call it before a reload. */
  save(): void {
    sessionStorage.setItem(FORMER, JSON.stringify(this.#former));
  }

  /** With `isOutdated`, a replacement needs no second response. */
  compare(page: Document, isOutdated: boolean): Release {
    const assets = listAssets(page);
    const earlier = this.#suspects;
    // A deploy does not bring a query string back. Workers that each choose their own do.
    for (const url of assets.keys()) {
      if (url.includes("?") && this.#former.includes(url)) this.#volatile.add(stripQuery(url));
    }
    // A replacement that differs from the last response's replacement changes with each request.
    if (earlier.length && !isOutdated) {
      for (const url of this.#listReplacements(assets)) {
        if (!earlier.includes(url)) this.#volatile.add(stripQuery(url));
      }
    }
    this.#suspects = this.#listReplacements(assets);
    if (!this.#suspects.length) return "same";
    this.#former = this.#listOnlyIn(this.#known, assets);
    return isOutdated || earlier.length ? "other" : "suspect";
  }

  #listOnlyIn(own: Assets, other: Assets): string[] {
    return [...own.keys()].filter((url) => !other.has(url) && !this.#volatile.has(stripQuery(url)));
  }

  #listReplacements(assets: Assets): string[] {
    const removedKinds = this.#listOnlyIn(this.#known, assets).map((url) => this.#known.get(url));
    // If the page has loaded an asset, then one of its scripts has exchanged it, as for a theme.
    const loaded = [...this.#requested, ...listAssets(document).keys()];
    return this.#listOnlyIn(assets, this.#known).filter(
      (url) => removedKinds.includes(assets.get(url)) && !loaded.includes(url),
    );
  }
}
