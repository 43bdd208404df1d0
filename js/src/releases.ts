// Notices that a response comes from another release of the application, whose HTML may not suit
// this page's styles, scripts and other blocks. The page then reloads, if that loses nothing.
import { isFromPage, readHashes } from "./baseline.js";
import { type Block, findBlocks } from "./blocks.js";
import { isEdited } from "./edits.js";
import { getAddress } from "./swaps.js";

const OUTDATED = "data-tidegate-outdated";
/** In sessionStorage: when this tab last reloaded itself. */
const RELOADED = "tidegate-reloaded";
const MIN_RELOAD_INTERVAL_MS = 60_000;
/** Lets the event's listeners save state, and a click that is under way reach its target. */
const RELOAD_DELAY_MS = 500;

/** The URLs of stylesheets and scripts, each with its element's name. */
type Assets = Map<string, string>;

const hasTag = (blocks: Block[], { tag }: Block) => blocks.some((block) => block.tag === tag);
const stripQuery = (url: string) => url.split("?")[0] as string;

/** Omits those in blocks, which depend on data, and those that a script has probably added. */
function listAssets(page: Document): Assets {
  const blocks = findBlocks(page);
  const isBefore = (first: Node, second: Node) =>
    first.compareDocumentPosition(second) & Node.DOCUMENT_POSITION_FOLLOWING;
  const assets: Assets = new Map();
  const selector = "link[rel~=stylesheet][href], script[src]:not([data-tidegate], [async])";
  for (const element of page.querySelectorAll<HTMLScriptElement & HTMLLinkElement>(selector)) {
    const isInBlock = blocks.some(
      ({ start, end }) => isBefore(start, element) && isBefore(element, end),
    );
    const isInjected = page === document && element.async;
    if (!isInBlock && !isInjected && !element.closest("noscript")) {
      assets.set(element.href ?? element.src, element.localName);
    }
  }
  return assets;
}

/** Whether a block's source has changed, or its tag, which depends on its place and arguments. */
function hasOtherBlocks(page: Document): boolean {
  const [shown, fetched] = [findBlocks(document), findBlocks(page)];
  const isOtherVersion = (block: Block, next: Block) => {
    const [[source, name, text], [nextSource, nextName, nextText]] = [
      readHashes(block),
      readHashes(next),
    ];
    if (!source || !nextSource) return false;
    if (block.tag === next.tag) return source !== nextSource;
    // Data can exchange one block for another too, but only within the same template.
    const isExchange = !hasTag(fetched, block) && !hasTag(shown, next);
    return isExchange && (name === nextName ? text !== nextText : source === nextSource);
  };
  return shown.some((block) => fetched.some((next) => isOtherVersion(block, next)));
}

/** The start markers of the blocks whose source another release's response has had too. */
const unchanged = new WeakSet<Comment>();

/** Returns the blocks that the user may no longer see, given a response of another release. */
export function listForbiddenBlocks(page: Document): Block[] {
  const [shown, fetched] = [findBlocks(document), findBlocks(page)];
  return shown.filter((block) => {
    if (!block.signature || !isFromPage(block)) return false;
    const allowed = fetched.filter(({ channel }) => channel === block.channel);
    if (allowed.some((next) => readHashes(next)[0] === readHashes(block)[0])) {
      unchanged.add(block.start);
      return false;
    }
    const isEditedVersion = (next: Block) => next.tag === block.tag || !hasTag(shown, next);
    return unchanged.has(block.start) || !allowed.some(isEditedVersion);
  });
}

/** "suspect" needs another response, which tells a deploy from a URL that always changes. */
export type Release = "same" | "suspect" | "other";

/** Returns a function that classifies each response, and marks or reloads the page. */
export function watchReleases(): (page: Document) => Release {
  /** The assets of this release, and the address that has them. Other pages have other assets. */
  let known = listAssets(document);
  let address = getAddress();
  /** The assets that have replaced known ones in the last response. */
  let suspects: string[] = [];
  /** Paths that differ between requests, or whose query string does. */
  const volatile = new Set<string>();
  /** A body in which the user has typed, or that a POST has sent. A Turbo visit replaces it. */
  let busyBody = findBlocks(document).every(isFromPage) ? null : document.body;
  let isReloadPrevented = false;
  const root = document.documentElement;
  for (const type of ["beforeinput", "input"]) {
    document.addEventListener(type, () => (busyBody = document.body), true);
  }

  function listReplacements(assets: Assets): string[] {
    const listOnlyIn = (own: Assets, other: Assets) =>
      [...own.keys()].filter((url) => !other.has(url) && !volatile.has(stripQuery(url)));
    const removedKinds = listOnlyIn(known, assets).map((url) => known.get(url));
    // If the page has loaded an asset, then one of its scripts has exchanged it, as for a theme.
    return listOnlyIn(assets, known).filter(
      (url) => removedKinds.includes(assets.get(url)) && !performance.getEntriesByName(url).length,
    );
  }

  function compareAssets(assets: Assets): Release {
    const [earlier, latest] = [suspects, listReplacements(assets)];
    suspects = latest;
    if (!latest.length) return "same";
    if (root.hasAttribute(OUTDATED)) return "other";
    if (!earlier.length) return "suspect";
    for (const url of latest) if (!earlier.includes(url)) volatile.add(stripQuery(url));
    suspects = listReplacements(assets);
    return suspects.length ? "other" : "same";
  }

  function wouldLoseWork(): boolean {
    const media = [...document.querySelectorAll<HTMLMediaElement>("audio, video")];
    const forms = [...document.querySelectorAll("form")];
    // Typing in an editor's frame, or starting an embedded video, leaves the focus there.
    const isFrameInUse = document.activeElement?.localName === "iframe";
    const isPlaying = media.some(({ paused }) => !paused);
    return busyBody === document.body || isFrameInUse || isPlaying || forms.some(isEdited);
  }

  function reload(): void {
    try {
      const elapsed = Date.now() - Number(sessionStorage.getItem(RELOADED));
      if (Math.abs(elapsed) < MIN_RELOAD_INTERVAL_MS || wouldLoseWork()) return;
      sessionStorage.setItem(RELOADED, `${Date.now()}`);
      location.reload();
    } catch {} // without the storage, two releases could make the page reload for ever
  }

  return (page) => {
    // A page without access, or a proxy's page, tells nothing about the release.
    if (!findBlocks(page).some(({ signature, every }) => signature || every)) return "same";
    const assets = listAssets(page);
    if (address !== getAddress()) [known, address, suspects] = [assets, getAddress(), []];
    const release = hasOtherBlocks(page) ? "other" : compareAssets(assets);
    if (release === "same") {
      known = assets;
      root.removeAttribute(OUTDATED);
    } else if (release === "other") {
      if (!root.hasAttribute(OUTDATED)) {
        root.setAttribute(OUTDATED, "");
        const event = new Event("tidegate:outdated", { cancelable: true });
        isReloadPrevented = !document.dispatchEvent(event);
      }
      if (!isReloadPrevented) setTimeout(reload, RELOAD_DELAY_MS);
    }
    return release;
  };
}
