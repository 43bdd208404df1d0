// Handles what the application loads into a block itself. A row that the server sends too must show
// once. Other rows and lazily loaded panels never update, so they cause warnings.

import { dom } from "../dom.js";
import { type Block, findBlocks, isInBlock, listContent } from "../merge/blocks.js";
import { LOADS_ITSELF, readHtmx } from "../merge/editors.js";
import { getKey } from "../merge/identity.js";
import { move, namesakes } from "../merge/morph.js";
import { getKind, isItem } from "../merge/pairing.js";
import {
  groupBy,
  IGNORED,
  isIgnored,
  isTag,
  readText,
  readTrees,
  type Tree,
  walk,
} from "../merge/tree.js";
import { warnOnce } from "./warnings.js";

/** Equal for the rows of one loop, but not for a footer or a placeholder that a script adds. */
function describeRow(row: Tree): string {
  const keyPrefix = getKey(row).replace(/[=_-].*/, "");
  return `${getKind(row)} ${keyPrefix} ${dom(dom(row.source as Element).firstElementChild)?.localName}`;
}

export const isRow = (tree: Tree) =>
  tree.name !== "option" && (isItem(tree) || (tree.repeated && tree.attributes.has("class")));

/**
 * Warns about rows such as those of "Load more". The list gets a hole when the server's rows shift.
 * `trees` are those of a response that a block now shows in full.
 */
export function warnAboutForeignRows(trees: Tree[]): void {
  for (const siblings of [trees, ...walk(trees).map(({ children }) => children)]) {
    // The next rows can take the place of a last row that has loaded them.
    const replaced = siblings.filter((tree) => isTag(tree) && !dom(tree.live)?.isConnected);
    const rows = siblings.filter((tree) => isRow(tree) && dom(tree.live)?.isConnected);
    const shown = dom(rows[0]?.live)?.parentElement;
    const sent = dom(rows[0]?.source)?.parentElement;
    if (
      !shown ||
      !sent ||
      dom(shown).childElementCount + replaced.length <= dom(sent).childElementCount
    )
      continue;
    const looks = rows.map(describeRow);
    const countRows = (list: Element) =>
      readTrees(dom(list).children).filter(
        (row) => !isIgnored(row) && looks.includes(describeRow(row)),
      ).length;
    if (countRows(shown) > countRows(sent)) {
      warnOnce(
        `Added rows do not update. Put the list's length into the address, or POST with hx-swap="none".`,
        shown,
      );
    }
  }
}

const getId = ({ attributes }: Tree) => attributes.get("id") ?? "";

/**
 * A row that is appended to the block's parent lands behind the end marker. Moves such rows into the
 * block if `news` have their ids, so that the merge adopts them. `blocks` are all of the document's.
 */
export function gatherRows(block: Block, news: Tree[], blocks: Block[]): void {
  const { end } = block;
  const parent = end.parentNode as Element;
  const ids = new Set(news.map(getId));
  // If the block shows an id already, another element with that id is not the server's row.
  for (const node of listContent(block)) ids.delete(dom(node as Element).id);
  for (const row of [...dom(parent).children]) {
    const isSent = dom(row).id && ids.has(dom(row).id) && !namesakes.has(row);
    const isStray = isSent && !blocks.some((other) => isInBlock(other, row));
    if (isStray) move(parent, row, end);
  }
}

/**
 * Copies that the user works with: the focused one, the positioned clone of a drag, and the fields
 * that an "Add another" script has cloned inside a form.
 */
const IN_USE =
  ":focus-within, [style*=position], form [name], form :has([name]:not([type=checkbox]))";

/** The elements that refreshes have created with an id that was new to their block. */
const newRows = new WeakSet<Node>();

/**
 * Call it after a refresh has created `added` in a block that showed `olds`. An id such as
 * "last" passes from row to row, so an element that only takes over an id is no new row.
 */
export function noteNewRows(olds: Tree[], added: Element[]): void {
  const oldIds = new Set(walk(olds).map(getId));
  for (const tree of walk(readTrees(added))) {
    if (!oldIds.has(getId(tree))) newRows.add(tree.source);
  }
}

/** Matches the ids that a loop can give to its only row, such as "row-1" and "last", but no UUID. */
const FIRST_ID = /^\D*$|(^\D*|[-_])0*[01]\D*$/;

/**
 * A refresh can create a row before the response to the user's POST appends the same row. Removes
 * such copies from `elements`. Any other repeated id is the page's own business, as in a carousel.
 */
export function removeCopies(trees: Tree[], elements: Element[], isFromGet?: boolean): void {
  const candidates = elements.filter((element) => dom(element).id);
  if (!candidates.length) return;
  const owned = new Set(walk(trees).map(({ live }) => live as Element | undefined));
  const treesById = groupBy(walk(trees), getId);
  for (const copy of candidates) {
    const [tree, namesake] = treesById.get(dom(copy).id) ?? [];
    const original = tree?.live as Element;
    // An id that the server itself repeats identifies no row.
    if (namesake || owned.has(copy) || !dom(original)?.isConnected) continue;
    // Elsewhere, as in a modal or another block, a partial can show the same record on purpose.
    if (dom(original).parentNode !== dom(copy).parentNode) continue;
    const separates = (block: Block) => isInBlock(block, copy) && !isInBlock(block, original);
    if (findBlocks(document).some(separates)) continue;
    // A POST returns one row, whose text may be older. "Load more" returns other records.
    const isRepeat = (row: Element) => !owned.has(row) && dom(row).id && treesById.has(dom(row).id);
    const repeats = [...dom(dom(copy).parentNode as Element).children].filter(isRepeat);
    const mayBePage = isFromGet || repeats.length > 1 || FIRST_ID.test(dom(copy).id);
    const hasOtherText = readText(readTrees([copy])[0] as Tree) !== readText(tree as Tree);
    if (hasOtherText && mayBePage) namesakes.add(copy);
    const isCopy = newRows.has(original) && !namesakes.has(copy);
    if (isCopy && !dom(copy).matches(`${IGNORED}, ${IN_USE}`)) dom(copy).remove();
  }
}

/** Whether htmx loads an element's content once. `previous` is the element before it. */
function isLazyPanel(tree: Tree, previous?: Tree): boolean {
  const read = (name: string) => readHtmx(tree, name);
  const trigger = read("hx-trigger");
  const swap = read("hx-swap");
  if (!read("hx-get") || !LOADS_ITSELF.test(trigger)) return false;
  if (tree.attributes.has("name")) return false; // a search field can also send its first request
  // A progress bar polls by replacing itself after a delay.
  const isPolling = /tidegate:|every/.test(trigger) || /delay.*outer/.test(trigger + swap);
  const keepsContent = /before|after|none/.test(swap);
  const isInAddress = read("hx-push-url") || read("hx-replace-url");
  // Infinite scrolling replaces the end of a list with the next rows.
  const followsRow = /closest/.test(read("hx-target")) || (previous && isRow(previous));
  const isEndOfList = !/load/.test(trigger) && /outer/.test(swap) && followsRow;
  return !(isPolling || keepsContent || isInAddress || isEndOfList);
}

/** A refresh sees only the placeholder of such a panel, which never changes. */
export function warnAboutLazyPanels(siblings: Tree[]): void {
  const elements = siblings.filter((tree) => isTag(tree) && !isIgnored(tree));
  elements.forEach((tree, index) => {
    if (isLazyPanel(tree, elements[index - 1])) {
      warnOnce(
        'A panel does not update. Use hx-trigger="load, tidegate:refresh from:document" and hx-swap="innerHTML".',
        tree.live,
      );
    }
    warnAboutLazyPanels(tree.children);
  });
}
