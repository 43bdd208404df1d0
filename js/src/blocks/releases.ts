// Notices that a response comes from another release of the application, whose HTML may not suit
// this page's styles and scripts. The page then reloads, if that loses nothing. Otherwise it goes
// on updating the blocks whose own source is unchanged.

import { dom } from "../dom.js";
import { type Block, findBlocks, isLive } from "../merge/blocks.js";
import { isEdited } from "../merge/edits.js";
import { groupBy } from "../merge/tree.js";
import { AssetWatcher, type Release } from "./assets.js";
import { isFromPage, readHashes, readSource, writeHashes } from "./baseline.js";
import { getAddress } from "./swaps.js";

const OUTDATED = "data-tidegate-outdated";
/** In sessionStorage: when this tab last reloaded itself. */
const RELOADED = "tidegate-reloaded";
const MIN_RELOAD_INTERVAL_MS = 60_000;
/** Lets the event's listeners save state, and a click that is under way reach its target. */
const RELOAD_DELAY_MS = 500;
/** Equals the hash of no template's text. */
const FOREIGN_TEXT = "xxxxxxxx";

export interface Verdict {
  release: Release;
  /** The document's blocks that the response must leave as they are. */
  withheld: Block[];
}

export const SAME_RELEASE: Verdict = { release: "same", withheld: [] };

/** The hash of the text of the block's template. */
const readTextHash = (block: Block) => readHashes(block)[2];
const hasTag = (blocks: Block[], { tag }: Block) => blocks.some((block) => block.tag === tag);
const hasVersion = (blocks: Block[], wanted: Block) =>
  blocks.some((block) => block.tag === wanted.tag && readSource(block) === readSource(wanted));

/** Whether a block's source has changed, or its tag, which depends on its place and arguments. */
function hasOtherBlocks(shown: Block[], fetched: Block[]): boolean {
  // Templates without a name share their tags, so a tag can have several sources in one release.
  const removed = shown.filter((block) => readSource(block) && !hasVersion(fetched, block));
  const added = fetched.filter((next) => readSource(next) && !hasVersion(shown, next));
  const isOtherVersion = (block: Block, next: Block) => {
    if (block.tag === next.tag) return true;
    if (hasTag(fetched, block) || hasTag(shown, next)) return false;
    // Data can exchange one block for another too, but only within the same template.
    const [source, name, text] = readHashes(block);
    const [nextSource, nextName, nextText] = readHashes(next);
    return name === nextName ? text !== nextText : source === nextSource;
  };
  return removed.some((block) => added.some((next) => isOtherVersion(block, next)));
}

/** Returns the document's block that `next` is, unless a deploy has edited it or it is in doubt. */
function findTwin(next: Block, shown: Block[], fetched: Block[]): Block | undefined {
  const describe = (block: Block) => `${block.tag} ${readHashes(block)}`;
  const untouched = shown.find((block) => describe(block) === describe(next));
  if (untouched) return untouched;
  // In a changed template, tags can shift. Blocks with the same source then pair by their order.
  const listPeers = (blocks: Block[]) => {
    const peers = blocks.filter(
      (block) => block.channel === next.channel && readSource(block) === readSource(next),
    );
    return [...groupBy(peers, ({ tag }) => tag).values()];
  };
  const before = listPeers(shown);
  const after = listPeers(fetched);
  if (before.length !== after.length) return;
  const position = after.findIndex((loop) => loop.includes(next));
  return before[position]?.[0];
}

/** By start marker: the hash of the template in which another release had the same block. */
const unchangedIn = new WeakMap<Comment, string | undefined>();

/**
 * Gives the unchanged blocks in another release's response the tags and hashes that they have in
 * the document. They then update as usual, and the next response still differs from the document.
 * Returns the document's blocks that the deploy has edited, and with `withholdsAll` the unchanged
 * ones too. The user may no longer see the rest.
 */
function translateBlocks(shown: Block[], fetched: Block[], withholdsAll: boolean): Block[] {
  const twins = new Map(fetched.map((next) => [next, findTwin(next, shown, fetched)]));

  /** The response's blocks on the same channel. Without any, the user has lost access. */
  const listAllowed = (block: Block) => fetched.filter(({ channel }) => channel === block.channel);
  /** The response's unchanged version of a block of the document. */
  const findSame = (block: Block) =>
    listAllowed(block).find(
      (next) => twins.get(next)?.tag === block.tag && readSource(next) === readSource(block),
    );
  const missing = shown.filter((block) => !findSame(block));

  const withheld = shown.filter((block) => {
    const same = findSame(block);
    if (same) {
      unchangedIn.set(block.start, readTextHash(same));
      return withholdsAll;
    }
    // An edited version is not another block's, and its template has not had this very block.
    const isEditedVersion = (next: Block) =>
      (next.tag === block.tag || !hasTag(missing, next)) &&
      readTextHash(next) !== unchangedIn.get(block.start);
    const mayBeSuccessor = (next: Block) =>
      !twins.get(next) && (readSource(next) === readSource(block) || isEditedVersion(next));
    return listAllowed(block).some(mayBeSuccessor);
  });

  for (const [next, twin] of twins) {
    // A new block reaches the document only in a template that an unchanged block includes.
    next.start.data = next.start.data.replace(next.tag, twin?.tag ?? `x${next.tag}`);
    writeHashes(next, twin ? readHashes(twin) : [...readHashes(next).slice(0, 2), FOREIGN_TEXT]);
  }
  return withheld;
}

/** Returns a function that judges each response once, and marks or reloads the page. */
export function watchReleases(): (page: Document) => Verdict {
  const assets = new AssetWatcher();
  /** The address of the last response. Other pages have other assets. */
  let address = getAddress();
  /** A body in which the user has typed, or that a POST has sent. A Turbo visit replaces it. */
  let busyBody = findBlocks(document).every(isFromPage) ? null : dom(document).body;
  /** Set if a listener has cancelled `tidegate:outdated`, or the storage is full. */
  let isReloadPrevented = false;
  const root = dom(document).documentElement;
  for (const type of ["beforeinput", "input"]) {
    dom(document).addEventListener(type, () => (busyBody = dom(document).body), true);
  }

  function wouldLoseWork(): boolean {
    const media = [...dom(document).querySelectorAll<HTMLMediaElement>("audio, video")];
    const forms = [...dom(document).querySelectorAll("form")];
    // Typing in an editor's frame, or starting an embedded video, leaves the focus there.
    const isFrameInUse = dom(dom(document).activeElement)?.localName === "iframe";
    const isPlaying = media.some(({ paused }) => !paused);
    return busyBody === dom(document).body || isFrameInUse || isPlaying || forms.some(isEdited);
  }

  function canReload(): boolean {
    try {
      const elapsed = Date.now() - Number(sessionStorage.getItem(RELOADED));
      return Math.abs(elapsed) >= MIN_RELOAD_INTERVAL_MS && !isReloadPrevented && !wouldLoseWork();
    } catch {
      return false; // without the storage, two releases could make the page reload for ever
    }
  }

  function reload(): void {
    if (!canReload()) return;
    try {
      sessionStorage.setItem(RELOADED, `${Date.now()}`);
      assets.save();
      location.reload();
    } catch {
      isReloadPrevented = true; // the storage is full
    }
  }

  return (page) => {
    const shown = findBlocks(document);
    const fetched = findBlocks(page);
    // A page without access, or a proxy's page, tells nothing about the release.
    if (!fetched.some(isLive)) return SAME_RELEASE;
    const isOutdated = dom(root).hasAttribute(OUTDATED);
    if (address !== getAddress() && !isOutdated) assets.accept(page);
    address = getAddress();
    const release = hasOtherBlocks(shown, fetched) ? "other" : assets.compare(page, isOutdated);
    if (release === "same") {
      assets.accept(page);
      dom(root).removeAttribute(OUTDATED);
      return SAME_RELEASE;
    }
    if (release === "other") {
      if (!isOutdated) {
        dom(root).setAttribute(OUTDATED, "");
        const event = new Event("tidegate:outdated", { cancelable: true });
        isReloadPrevented = !dom(document).dispatchEvent(event);
      }
      setTimeout(reload, RELOAD_DELAY_MS);
    }
    return { release, withheld: translateBlocks(shown, fetched, canReload()) };
  };
}
