// htmx can load a search or a filter into a block without putting it into the address. A refresh
// of the address would undo that, so refreshes request the URL that htmx has loaded.
import { isFromPage } from "./baseline.js";
import { type Block, findBlocks, isInBlock, listContent } from "./blocks.js";
import { getKey } from "./identity.js";
import { isItem } from "./pairing.js";
import { getAddress, stripQuery } from "./swaps.js";
import { contains, IGNORED, readText, readTrees, walk } from "./tree.js";
import { warnOnce } from "./warnings.js";

/** The detail of a swap's events. htmx 4 has only `ctx`, and htmx 2 only the rest. */
interface SwapDetail {
  ctx?: {
    sourceElement: Element;
    target: Element;
    request: { method: string };
    response?: { raw?: Response };
  };
  target: Element;
  xhr?: XMLHttpRequest;
  requestConfig?: { elt?: Element; verb: string };
}

/** A swap whose target holds a block's content. */
interface Swap {
  target: Element;
  /** The target's children before the swap. If they all stay, it has only added some. */
  children: Element[];
  /** The page's address before the swap. */
  address: string;
  /** Missing unless the request was a GET. */
  url?: string;
  /** Whether the address renders the block, and the target has most of its content. */
  replacesList: boolean;
  /** Whether a link or a button has sent it, and not a form or a field. */
  isClick: boolean;
}

interface Search {
  /** The URL that htmx has loaded. */
  url: string;
  /** The page's address at that time. The search does not apply at another address. */
  address: string;
  /** The id of the swap's target. */
  id: string;
  isClick: boolean;
}

/** A target with this share of a block's text holds the block's list. */
const MIN_LIST_SHARE = 0.5;

/** Set by a swap. Cleared when a swap changes the address, and by `abandonSearch`. */
let search: Search | undefined;
/** The rows that htmx has loaded since the last refresh. */
let loadedRows: Element[] = [];

/** Returns the URL that a refresh requests. */
export function getRefreshUrl(): string {
  return search?.address === getAddress() ? search.url : getAddress();
}

function isSearching(): boolean {
  return getRefreshUrl() !== getAddress();
}

/** Makes refreshes request the address again. */
export function abandonSearch(url = getRefreshUrl()): void {
  warnOnce("A refresh undoes what htmx has loaded into a block. Add hx-push-url for", url);
  search = undefined;
  loadedRows = [];
}

/** Call it if a refresh has written something. A link such as `?vote=1` must not be repeated. */
export function abandonClick(): void {
  if (search?.isClick && isSearching()) abandonSearch();
}

/**
 * Call it after a refresh has updated `blocks`. Rows that htmx has loaded are the server's too, so
 * they go if the server no longer sends them.
 */
export function removeUnsentRows(blocks: Block[], isKept: (row: Node) => boolean): void {
  for (const row of loadedRows) {
    const isUpdated = blocks.some((block) => isInBlock(block, row)) && !row.closest(IGNORED);
    if (isUpdated && !isKept(row)) row.remove();
  }
  loadedRows = [];
}

/** Returns the share of a block's text that is in `target`, or 0 if that is unrelated or a row. */
function measureShare(block: Block, target: Element): number {
  if (contains(target, block.start)) return 1;
  if (!isInBlock(block, target) || readTrees([target]).some(isItem)) return 0;
  const measureText = (nodes: Node[]) => readTrees(nodes).map(readText).join("").length + 1;
  return measureText([target]) / measureText(listContent(block));
}

function readSwap(detail: SwapDetail): Swap | undefined {
  const { ctx, requestConfig } = detail;
  const { target } = ctx ?? detail;
  if (!(target instanceof Element)) return;
  const trigger = ctx?.sourceElement ?? requestConfig?.elt ?? null;
  const blocks = findBlocks(document).filter((block) => measureShare(block, target));
  const filled = blocks.filter((block) => measureShare(block, target) >= MIN_LIST_SHARE);
  // A small element that replaces itself is a "Load more" button, or a panel that loads lazily.
  const affected = contains(target, trigger) ? filled : blocks;
  if (!affected.length) return;
  const isGet = /get/i.test(`${ctx?.request.method ?? requestConfig?.verb}`);
  const url = (ctx?.response?.raw?.url ?? detail.xhr?.responseURL) as string;
  return {
    target,
    children: [...target.children],
    address: getAddress(),
    url: isGet ? url.split("#")[0] : undefined,
    replacesList: trigger !== target && filled.some(isFromPage),
    isClick: !!trigger?.matches("a, button"),
  };
}

/** Returns whether refreshes must restart. A change of address already restarts them. */
function noteSwap({ target, children, address, url, replacesList, isClick }: Swap): boolean {
  const hasOnlyAdded = children.length && children.every((child) => contains(document, child));
  if (hasOnlyAdded) return false;
  const hasMoved = address !== getAddress();
  const wasSearching = isSearching();
  if (hasMoved) {
    search = undefined; // the address now says what the page shows
  } else if (!url) {
    // The response to a POST may show the list without the search.
    if (!wasSearching) return false;
  } else if (stripQuery(url) === stripQuery(address)) {
    // A search of this page. One URL cannot hold the searches of two lists.
    const isSecondList = wasSearching && url !== address && search?.id !== target.id;
    if (isSecondList) abandonSearch();
    search = { url, address, id: target.id, isClick };
  } else {
    // Another view has answered, and a refresh cannot request that view.
    if (replacesList) abandonSearch(url);
    return replacesList;
  }
  const container = target.isConnected ? target : document.getElementById(target.id);
  loadedRows = walk(readTrees(container?.children ?? []))
    .filter((tree) => getKey(tree) && isItem(tree))
    .map(({ source }) => source as Element);
  return !hasMoved;
}

/** Calls `onChange` after a swap that may have started, changed or ended a search. */
export function watchSearches(onChange: () => void): void {
  const swaps = new WeakMap<object, Swap | undefined>();
  const listen = (types: string[], listener: (detail: SwapDetail, request: object) => void) => {
    for (const type of types) {
      document.addEventListener(
        type,
        (event) => {
          const { detail } = event as CustomEvent<SwapDetail>;
          const request = detail?.ctx ?? detail?.xhr;
          if (request) listener(detail, request);
        },
        true,
      );
    }
  };
  listen(["htmx:beforeSwap", "htmx:before:swap"], (detail, request) =>
    swaps.set(request, readSwap(detail)),
  );
  listen(["htmx:afterSwap", "htmx:after:swap"], (_, request) => {
    const swap = swaps.get(request);
    swaps.delete(request);
    if (swap && noteSwap(swap)) onChange();
  });
}
