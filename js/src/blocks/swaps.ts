// Notices when the application or its libraries change the document's blocks: in a Turbo visit,
// an htmx swap, or any other way.

import { dom } from "../dom.js";
import { type Block, findBlocks, findWholeBlocks } from "../merge/blocks.js";
import { getKind, pairElements } from "../merge/pairing.js";
import { isElement, isTag, readText, readTrees, type Tree } from "../merge/tree.js";
import { findComment, findLastTrees } from "./baseline.js";
import { protectSwappedForms } from "./rejections.js";
import { removeCopies } from "./rows.js";
import { isLoadingView, noteVersions, watchVersions } from "./versions.js";

/** `history.pushState` fires no event, and need not come with a change of the document. */
const ADDRESS_CHECK_MS = 500;

/** A block, and where it was last seen. */
interface Seen {
  block: Block;
  marker: string;
  parent: Element | null;
  comment?: Comment;
}

export function getAddress(): string {
  return location.href.split("#")[0] as string;
}

export function stripQuery(url: string): string {
  return url.split("?")[0] as string;
}

/** Calls `onSwap` after each such change. Call the result after changing blocks yourself. */
export function watchSwaps(onSwap: () => void): () => void {
  let seen: Seen[] = [];
  /** Blocks whose markers a swap has removed. A later swap can bring their content back. */
  let lost: Seen[] = [];
  let address = "";

  function remember(): void {
    address = getAddress();
    seen = findWholeBlocks(document).map((block) => ({
      block,
      marker: block.start.data,
      parent: block.start.parentElement,
      comment: findComment(block),
    }));
  }

  function check(): void {
    reviveMarkers();
    const blocks = findBlocks(document);
    const markers = new Map(blocks.map(({ start }) => [start, start.data]));
    const gone = seen.filter(({ block, marker }) => markers.get(block.start) !== marker);
    const tags = new Set(blocks.map(({ tag }) => tag));
    const wasLost = [...lost, ...gone].filter(({ block }) => !block.nested && !tags.has(block.tag));
    lost = wasLost.filter((entry) => !restoreMarkers(entry));
    const isRestored = lost.length < wasLost.length;
    const hasMoved = address !== getAddress();
    lost = lost.filter(({ parent }) => dom(parent)?.isConnected && !hasMoved);
    const known = new Set(seen.map(({ block }) => block.start));
    const isNew = ({ start, end }: Block) =>
      !known.has(start) && dom(start.parentNode)?.contains(end);
    if (!gone.length && !isRestored && !hasMoved && !blocks.some(isNew)) return;
    remember();
    onSwap();
  }

  reviveMarkers();
  remember();
  dom(document).addEventListener("htmx:beforeHistorySave", backUpMarkers);
  watchVersions(onSwap);
  setInterval(() => {
    if (address !== getAddress()) check();
  }, ADDRESS_CHECK_MS);
  new MutationObserver((records) => {
    check();
    const added = records.flatMap(({ addedNodes }) => [...addedNodes].filter(isElement));
    // What a listener of a DOM event has just written is no response.
    const isComputed = window.event?.target instanceof Node;
    // Before `protectSwappedForms`, which binds the baseline to the new elements.
    if (!isComputed && noteVersions(added)) onSwap();
    for (const { block } of seen) {
      const trees = block.nested ? undefined : findLastTrees(block);
      if (!trees) continue;
      removeCopies(trees, added, isLoadingView);
      protectSwappedForms(block, trees, added);
    }
  }).observe(document, {
    childList: true,
    characterData: true,
    subtree: true,
  });
  return remember;
}

/**
 * htmx parses with Document.parseHTMLUnsafe, which can drop comments. In its responses and its
 * snapshots, each marker is therefore followed by a <template> with the same data.
 */
function backUpMarkers(): void {
  for (const block of findBlocks(document)) {
    for (const marker of [findComment(block) ?? [], block.start, block.end].flat()) {
      const backup = dom(document).createElement("template");
      backup.dataset.tidegate = marker.data;
      marker.after(backup);
    }
  }
}

function reviveMarkers(): void {
  // Nested blocks can end with two equal markers in a row.
  const revived = new Set<Comment>();
  for (const backup of dom(document).querySelectorAll<HTMLElement>("template[data-tidegate]")) {
    const data = dom(backup).dataset.tidegate;
    const before = dom(backup).previousSibling;
    const hasSurvived = before instanceof Comment && before.data === data && !revived.has(before);
    const marker = hasSurvived ? before : new Comment(data);
    revived.add(marker);
    dom(backup).replaceWith(...(hasSurvived ? [] : [marker]));
  }
}

/** Puts the markers back around the rows of a partial that lacks the tag. */
function restoreMarkers({ block, parent, comment }: Seen): boolean {
  const trees = findLastTrees(block);
  const container = dom(parent)?.isConnected
    ? parent
    : dom(document).getElementById(dom(parent)?.id ?? "");
  if (!trees || !container || container === dom(document).body) return false;
  const content = readTrees(dom(container).childNodes);
  const before = trees.filter(isTag);
  const after = content.filter(isTag);
  const kinds = new Set(before.map(getKind));
  const isRow = (tree: Tree) =>
    /^(li|tr)$/.test(tree.name) || (tree.attributes.has("class") && kinds.has(getKind(tree)));
  const isText = !before.length && !after.length && content.some(readText);
  const isEmptyList = !after.length && dom(container).matches("ul, ol, tbody");
  if (!isText && !isEmptyList && !after.some(isRow) && !pairElements(before, after).size)
    return false;
  dom(container).prepend(...(comment ? [comment] : []), block.start);
  dom(container).append(block.end);
  return true;
}
