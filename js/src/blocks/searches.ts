// htmx can load a search into a block without putting it into the address. A refresh of the address
// would undo that search, so refreshes follow it: they request the URL that htmx has loaded.
//
// A filter such as "?done=1" and an action such as "?buy=1" look alike, and a refresh must never
// repeat an action. So only a typed search is followed. `classify` has the rules, which are final:
// answer any further case with a warning or a documented attribute.

import { dom } from "../dom.js";
import { type Block, findBlocks, isInBlock, listContent } from "../merge/blocks.js";
import { hasNewFields } from "../merge/editors.js";
import { type Control, listControls } from "../merge/edits.js";
import { describeControls } from "../merge/identity.js";
import { isItem } from "../merge/pairing.js";
import { dropDigits } from "../merge/successors.js";
import { contains, readText, readTrees, type Tree } from "../merge/tree.js";
import { findLastTrees, isFromPage } from "./baseline.js";
import { findAgain, isGet, onAfterSwap, onBeforeSwap, type SwapDetail } from "./htmx.js";
import { forgetLoadedRows, listShownTrees, noteLoadedRows, noteReloadedList } from "./partials.js";
import { getAddress, stripQuery } from "./swaps.js";
import { warnOnce } from "./warnings.js";

/** What was known just before a swap of some of a block's content. */
interface Swap {
  /** The element that has sent the request. */
  sender: Element;
  /** Whether that is a text input, or a form that has one, outside any row. */
  isTyped: boolean;
  /** Missing unless the request was a GET. */
  url?: string;
  address: string;
  target: Element;
  /** Returns the element in the target's place. An outerHTML swap puts another one there. */
  findContent(): Element | undefined;
  /** The target's children. If they all stay, the swap has only added some. */
  children: Element[];
  /** The rows of the baselines that the target shows. */
  rows: Tree[];
  /** Whether the target holds the list of a block that the address renders. */
  hasList: boolean;
  /** The baseline of the block around the target, if the sender is in the target. */
  baseline?: Tree[];
  /** Whether the target has fields that this baseline lacks. */
  wasEditor: boolean;
}

interface Search {
  /** The URL that htmx has loaded. */
  url: string;
  /** The page's address at that time. The search does not apply at another address. */
  address: string;
  /** The element that shows the results. Another swap can replace it by one with the same id. */
  list?: Element;
}

/** What a swap means for later refreshes. */
type Effect =
  /** Nothing. It has changed a row, a panel or an editor, or only added elements. */
  | "none"
  /** They request its URL. */
  | "search"
  /** They request the address, which describes what the swap has loaded. */
  | "address"
  /** They keep the search, although the swap may have shown the list without it. */
  | "keep"
  /** They request the address, and so undo the swap. That causes a warning. */
  | "undo";

/** A target with this share of a block's text holds the block's list. */
const MIN_LIST_SHARE = 0.5;

/** The search that refreshes follow. */
let search: Search | undefined;

/** Returns the URL that a refresh requests. */
export function getRefreshUrl(): string {
  return search?.address === getAddress() ? search.url : getAddress();
}

export function isSearching(): boolean {
  return getRefreshUrl() !== getAddress();
}

/** Makes refreshes request the address again, and warns that they will not request `url`. */
export function abandonSearch(url = getRefreshUrl()): void {
  warnOnce(
    "A refresh undoes what htmx has loaded. Use GET with hx-push-url for a filter, or POST for an action.",
    url,
  );
  search = undefined;
  forgetLoadedRows();
}

/** Returns the share of a block's text that is in `target`, or 0 if that is unrelated or a row. */
function measureShare(block: Block, target: Element): number {
  if (contains(target, block.start)) return 1;
  if (!isInBlock(block, target) || readTrees([target]).some(isItem)) return 0;
  const measureText = (nodes: Node[]) => readTrees(nodes).map(readText).join("").length + 1;
  return measureText([target]) / measureText(listContent(block));
}

/** Whether `sender` is in a row, at any depth of `siblings`. `blocks` are those that it fills. */
function isInRow(sender: Element, siblings: Tree[], blocks: Block[]): boolean {
  const tree = siblings.find(({ source }) => contains(source, sender));
  // A field's own id says nothing about a row.
  if (!tree?.children.length) return false;
  // Classes are no help, because htmx adds one to the sender. Only some rows may have a link.
  const describe = (row: Tree) =>
    row.name + dropDigits(describeControls(row)).replaceAll("a[,]", "");
  const hasTwin = siblings.some((other) => other !== tree && describe(other) === describe(tree));
  // A menu, a table's header and the frame around a block have items that are no records.
  const isLayout =
    dom(sender).closest("nav, thead") || blocks.some(({ start }) => contains(tree.source, start));
  return hasTwin || (isItem(tree) && !isLayout) || isInRow(sender, tree.children, blocks);
}

function hasTextInput(sender: Element): boolean {
  const controls = sender instanceof HTMLFormElement ? listControls(sender) : [sender as Control];
  return controls.some((control) => control.matches("input") && /text|search/.test(control.type));
}

/** Returns nothing for a swap that concerns no block, or only one of its rows. */
function readSwap(target: Element, detail: SwapDetail): Swap | undefined {
  const { ctx, requestConfig } = detail;
  const sender = ctx?.sourceElement ?? requestConfig?.elt ?? dom(document).body;
  const blocks = findBlocks(document).filter((block) => measureShare(block, target));
  const filled = blocks.filter((block) => measureShare(block, target) >= MIN_LIST_SHARE);
  // The results of a search are the list, even if they are few.
  const list = isSearching() ? search?.list : undefined;
  const hasResults = !!list && contains(target, findAgain(list));
  const replacesSender = contains(target, sender);
  // A small element that replaces itself is a "Load more" button, or a panel that loads lazily.
  if (!hasResults && !(replacesSender ? filled : blocks).length) return;
  const url = (ctx?.response?.raw?.url ?? detail.xhr?.responseURL) as string;
  const outer = blocks.find((block) => !block.nested && isInBlock(block, target));
  const baseline = replacesSender && outer ? findLastTrees(outer) : undefined;
  const siblings = dom(dom(target).parentNode as ParentNode).children;
  const position = [...siblings].indexOf(target);
  // If another swap has removed the sender during the request, it may have been in a row.
  const isOutsideRows =
    dom(sender).isConnected &&
    !isInRow(sender, readTrees(dom(dom(document).body).children), blocks);
  return {
    sender,
    isTyped: hasTextInput(sender) && isOutsideRows,
    url: isGet(detail) ? url.split("#")[0] : undefined,
    address: getAddress(),
    target,
    // The position is the last resort, because a swap can add siblings.
    findContent: () => findAgain(target) ?? siblings[position],
    children: [...dom(target).children],
    rows: listShownTrees(target).filter(isItem),
    hasList: hasResults || (sender !== target && filled.some(isFromPage)),
    baseline,
    wasEditor: !!baseline && hasNewFields(target, baseline),
  };
}

/** Call it after the swap. The first rule that applies decides. */
function classify(swap: Swap): Effect {
  const { sender, isTyped, url, address, target, children, hasList, baseline, wasEditor } = swap;
  const hasOnlyAdded = children.length && children.every((child) => dom(child).isConnected);
  if (hasOnlyAdded) return "none";
  if (address !== getAddress()) return "address";
  if (isTyped && url && stripQuery(url) === stripQuery(address)) return "search";
  if (!hasList) return "none";
  if (url === address) return "address";

  // A block that shows a single record has most of its text in that record, or in its editor.
  if (wasEditor || (baseline && hasNewFields(swap.findContent(), baseline))) return "none";

  // A POST from a form or a button is an action, and a list that requests itself is reloading.
  const isSearchByPost = isTyped && dom(sender).isConnected && dom(sender).matches("input");
  const isFilter = url ? sender !== target : isSearchByPost;
  if (isFilter) return "undo";
  return isSearching() ? "keep" : "none";
}

/** Returns whether refreshes must restart. */
function noteSwap(swap: Swap): boolean {
  const { url, address, rows } = swap;
  const list = swap.findContent();
  const effect = classify(swap);
  if (effect === "none") return false;
  noteReloadedList(rows, list);
  if (effect === "undo") {
    abandonSearch(url);
    return true;
  }
  if (effect === "address") search = undefined;
  if (effect === "search") {
    // One URL cannot hold the searches of two lists.
    const isSecondList =
      isSearching() && url !== address && dom(search?.list)?.id !== dom(list)?.id;
    if (isSecondList) abandonSearch();
    search = { url: url as string, address, list };
  }
  noteLoadedRows(list);
  // A change of address has already restarted them.
  return address === getAddress();
}

/** Calls `onChange` after a swap that may have started, changed or ended a search. */
export function watchSearches(onChange: () => void): void {
  const swaps = new WeakMap<object, Swap | undefined>();
  onBeforeSwap((request, target, detail) => swaps.set(request, readSwap(target, detail)));
  onAfterSwap((request) => {
    const swap = swaps.get(request);
    swaps.delete(request);
    if (swap && noteSwap(swap)) onChange();
  });
}
