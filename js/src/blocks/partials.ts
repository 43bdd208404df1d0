// A partial that htmx swaps in can be older or newer than a block's baseline. A refresh applies only
// the difference between two responses, so it would leave that version in the page. This module
// records what a partial has brought in the place of a list or an editor, so that refreshes correct it.

import { dom } from "../dom.js";
import { type Block, findBlocks, isInBlock } from "../merge/blocks.js";
import { getKey } from "../merge/identity.js";
import { noteLoaded } from "../merge/loaded.js";
import { isItem } from "../merge/pairing.js";
import { contains, IGNORED, readTrees, type Tree, walk } from "../merge/tree.js";
import { findLastTrees } from "./baseline.js";
import { findAgain, onAfterSwap, onBeforeSwap } from "./htmx.js";

/** The rows that htmx has loaded since the last refresh. */
let loadedRows: Element[] = [];

/** Returns the trees of the baselines whose nodes are `target` or in it. */
export function listShownTrees(target: Element): Tree[] {
  const baselines = findBlocks(document).flatMap((block) => findLastTrees(block) ?? []);
  return walk(baselines).filter(({ live }) => contains(target, live ?? null));
}

/** A swap has replaced the baseline's `rows` by `list`. Refreshes restore and correct them. */
export function noteReloadedList(rows: Tree[], list?: Element): void {
  for (const row of rows) row.reloaded = true;
  if (rows.length) noteLoaded(readTrees(dom(list)?.childNodes ?? []));
}

/** Records the rows of `list` for `removeUnsentRows`. */
export function noteLoadedRows(list?: Element): void {
  loadedRows = walk(readTrees(dom(list)?.children ?? []))
    .filter((tree) => getKey(tree) && isItem(tree))
    .map(({ source }) => source as Element);
}

export function forgetLoadedRows(): void {
  loadedRows = [];
}

/**
 * Call it after a refresh has updated `blocks`. Rows that htmx has loaded are the server's too, so
 * they go if the server no longer sends them.
 */
export function removeUnsentRows(blocks: Block[], isKept: (row: Node) => boolean): void {
  for (const row of loadedRows) {
    const isUpdated = blocks.some((block) => isInBlock(block, row)) && !dom(row).closest(IGNORED);
    if (isUpdated && !isKept(row)) dom(row).remove();
  }
  forgetLoadedRows();
}

/** An editor's baseline stands still while it is open, so refreshes correct what replaces it. */
export function watchClosingEditors(): void {
  const editors = new WeakMap<object, Element>();
  onBeforeSwap((request, target) => {
    if (listShownTrees(target)[0]?.isEditor) editors.set(request, target);
  });
  onAfterSwap((request) => {
    const editor = editors.get(request);
    const row = editor && findAgain(editor);
    if (row) noteLoaded(readTrees(row === editor ? dom(row).childNodes : [row]));
  });
}
