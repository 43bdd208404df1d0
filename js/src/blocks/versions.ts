// A partial's response can arrive after a refresh that showed newer data. Refreshes apply only the
// difference between two pages, so the old data would stay. This module finds the elements that are
// another version of a part of the baseline, and has the next refresh correct them.
//
// A partial can also show something that the page never has, such as an editor, a row's details or
// "Sent!". Scripts rewrite elements too. `isVersion` tells those apart, and they stay as they are.

import { dom } from "../dom.js";
import { findWholeBlocks, isInBlock, listContent } from "../merge/blocks.js";
import { hasNewFields, LOADS_ITSELF, readHtmx } from "../merge/editors.js";
import { ERRORS } from "../merge/edits.js";
import { getKey, getTitle } from "../merge/identity.js";
import { noteLoaded } from "../merge/loaded.js";
import { getShape, pairElements } from "../merge/pairing.js";
import { dropDigits } from "../merge/successors.js";
import {
  contains,
  isIgnored,
  isTag,
  readText,
  readTrees,
  serialize,
  type Tree,
  walk,
} from "../merge/tree.js";
import { findLastTrees } from "./baseline.js";
import {
  findAgain,
  isGet,
  onAfterSwap,
  onBeforeFurtherSwap,
  onBeforeSwap,
  onSettled,
  type SwapDetail,
} from "./htmx.js";
import { isRow } from "./rows.js";

/** The elements that a response changes, with their earlier HTML. */
type Targets = Map<Element, string>;

const SPARE_REFRESHES = 8;
/** The attributes that decide what an element requests. */
const REQUEST = /^(href|action|value|(data-)?hx-(get|post|vals))$/;

/** Set during the swap of a response to an htmx GET, which usually loads another view. */
export let isLoadingView = false;
/** The HTML of the response that htmx is swapping in. */
let response: string | undefined;
/** Describes the latest versions that htmx has settled, and the latest among new elements. */
const latest: [settled?: string, added?: string] = [];
/** How many of the user's actions may still get a response that looks like the latest. */
let actions = 0;
/** How many more refreshes may come without an action. That ends a loop of differing responses. */
let spare = SPARE_REFRESHES;
/** The elements that have come with new rows. They are judged again when htmx has settled. */
const pagers = new WeakSet<Node>();

/** Lists the labels of buttons and links, and the questions. */
function listPrompts(tree: Tree): string[] {
  return walk([tree])
    .filter(({ name, value }) => /^(a|button)$/.test(name) || value.includes("?"))
    .map((part) => dropDigits(readText(part)));
}

function isVersion(old: Tree, copy: Tree): boolean {
  const element = copy.source as Element;
  if (dom(element).querySelector(ERRORS) || hasNewFields(element, [old])) return false;
  // A write may toggle one label, as from "Like" to "Unlike". "Delete? Yes / No" changes more.
  const known = listPrompts(old);
  const prompts = listPrompts(copy).filter((prompt) => !known.includes(prompt));
  if (prompts.length > (isLoadingView ? 0 : 1)) return false;
  const isAlike = getShape(old) === getShape(copy);
  if (isRow(old)) return isAlike || !(isLoadingView || old.live === element);
  const isCounter = [old, copy].every((tree) => /\d/.test(readText(tree)));
  return isAlike && isCounter && !isLoadingView;
}

function describeRequests(tree: Tree): string {
  const all = walk([tree]).flatMap(({ attributes }) => [...attributes]);
  return `${all.filter(([name]) => REQUEST.test(name))}`;
}

/** Whether it requests its own content, which the page then need not have. */
function loadsItself(tree: Tree): boolean {
  const trigger = readHtmx(tree, "hx-trigger");
  return LOADS_ITSELF.test(trigger) || /tidegate:|every/.test(trigger);
}

/**
 * Marks the versions among `added`, the document's new elements, and in `targets`, whose content
 * htmx has changed, some of them `outOfBand`. Returns whether a refresh is needed.
 */
export function noteVersions(added: Element[], targets?: Node[], outOfBand: Node[] = []): boolean {
  const fresh = new Set<Node>(added);
  /** Each part of a baseline, with its other version. */
  let versions: [Tree, Tree][] = [];
  /** "Load more" also replaces its button, which must not go back to the first page. */
  let hasAppended = false;

  /** `nodes` are in the place of `olds`. With `areFresh`, the swap has brought all of them. */
  function search(olds: Tree[], nodes: Node[], areFresh: boolean): void {
    const gone = olds.filter((old) => isTag(old) && !dom(old.live)?.isConnected);
    const bound = new Set(olds.map(({ live }) => live as Node));
    const isNew = (node: Node) => (areFresh || fresh.has(node)) && !bound.has(node);
    const copies = readTrees(nodes.filter(isNew)).filter(isTag);
    const kept = olds.filter((old) => isTag(old) && dom(old.live)?.isConnected);
    hasAppended ||= kept.length > 0 && copies.length > gone.length;
    if (gone.length && copies.length) {
      for (const [copy, old] of pairElements(gone, copies, {})) compare(old, copy.source, true);
    }
    for (const old of kept) {
      const children = old.children.filter(isTag);
      const isRefilled =
        children.length > 0 && !children.some(({ live }) => dom(live)?.isConnected);
      const hasNewChild = [...dom(old.live as Node).childNodes].some((node) => fresh.has(node));
      const isTarget = targets?.includes(old.live as Node);
      compare(old, old.live as Node, isTarget || (isRefilled && hasNewChild));
    }
  }

  function compare(old: Tree, node: Node, isChanged: boolean): void {
    // A Turbo Frame that has a `src` shows that address, such as the second page of a list.
    const isNavigated = old.name === "turbo-frame" && (node as { src?: string }).src;
    if (isIgnored(old) || loadsItself(old) || isNavigated) return;
    const [copy] = isChanged ? readTrees([node]) : [];
    if (copy && !loadsItself(copy) && isVersion(old, copy)) {
      if (serialize(old) !== serialize(copy)) versions.push([old, copy]);
    } else if (!copy || !isRow(old)) search(old.children, [...dom(node).childNodes], isChanged);
  }

  const changed = targets ?? added;
  for (const block of changed.length ? findWholeBlocks(document) : []) {
    const isAffected = (node: Node) => isInBlock(block, node) || contains(node, block.start);
    if (block.nested || !changed.some(isAffected)) continue;
    const isReplaced = changed.some((node) => contains(node, block.start));
    search(findLastTrees(block) ?? [], listContent(block), isReplaced);
  }
  const isRecord = (tree: Tree) => /\d/.test(getKey(tree)) && getTitle(tree) && !isLoadingView;
  for (const [old, copy] of versions) if (hasAppended && !isRecord(old)) pagers.add(copy.source);
  // A count often comes out of band with a new row. Unlike a pager, it requests nothing else now.
  const isCount = (old: Tree, copy: Tree) =>
    outOfBand.some((target) => contains(target, copy.source)) &&
    describeRequests(old) === describeRequests(copy);
  versions = versions.filter(([old, copy]) => !pagers.has(copy.source) || isCount(old, copy));
  if (!versions.length) return false;
  for (const [old, copy] of versions) {
    // If only an element's content is new, its attributes are still those that scripts have set.
    const hasStayed = old.live === copy.source && !fresh.has(copy.source);
    noteLoaded(hasStayed ? copy.children : [copy], response);
  }

  // A script may replace a row after each refresh, or count down in it. Neither may cause a loop.
  let description = `${versions.flat().map(serialize)}`;
  if (!targets) description = dropDigits(description);
  const index = +!targets;
  const hasChanged = latest[index] !== description;
  latest[index] = description;
  return (hasChanged && spare-- > 0) || (actions > 0 && actions-- > 0);
}

function enterSwap(detail: SwapDetail): void {
  isLoadingView = isGet(detail);
  response = detail.ctx?.text ?? detail.xhr?.response;
}

/** Calls `onVersion` after an htmx swap that a refresh must correct. */
export function watchVersions(onVersion: () => void): void {
  const noteAction = () => {
    actions++;
    spare = SPARE_REFRESHES;
  };
  for (const type of ["click", "change"]) addEventListener(type, noteAction, true);
  const swaps = new WeakMap<object, { targets: Targets; detail: SwapDetail; main: Element }>();
  /** The out-of-band swaps of htmx 2 name no request. They wait here until the end of their task. */
  const further: Targets = new Map();

  function finishSwap(targets: Targets, main?: Element): void {
    const changed: Element[] = [];
    const replaced: Element[] = [];
    const outOfBand: Element[] = [];
    for (const [target, html] of targets) {
      const element = findAgain(target);
      if (!element) continue;
      if (element !== target) replaced.push(element);
      if (element !== target || dom(element).innerHTML !== html) changed.push(element);
      if (target !== main) outOfBand.push(element);
    }
    if (changed.length && noteVersions(replaced, changed, outOfBand)) onVersion();
    isLoadingView = false;
    response = undefined;
  }

  onBeforeSwap((request, main, detail) => {
    const all = [main, ...(detail.tasks ?? []).map(({ target }) => target)];
    const elements = all.filter((element) => element instanceof Element);
    const targets = new Map(elements.map((element) => [element, dom(element).innerHTML]));
    swaps.set(request, { targets, detail, main });
    // htmx 2 settles nothing after an error or a 204, so nothing would clear the swap's state.
    if (detail.shouldSwap !== false) enterSwap(detail);
  });
  onBeforeFurtherSwap((target) => {
    if (!further.has(target)) further.set(target, dom(target).innerHTML);
    // If the response only removes its main target, no further event reaches the document.
    queueMicrotask(() => {
      if (further.size) finishSwap(further);
      further.clear();
    });
  });
  onAfterSwap((request) => {
    for (const [target, html] of further) swaps.get(request)?.targets.set(target, html);
    further.clear();
  });
  // A swap may have changed only texts. And htmx gives new elements their classes only now.
  onSettled((request) => {
    const { targets = new Map(), detail, main } = swaps.get(request) ?? {};
    // htmx 2 reports each element of the response, and `isLoadingView` holds only for the first.
    swaps.delete(request);
    if (detail) enterSwap(detail); // another swap may have started since
    finishSwap(targets, main);
  });
}
