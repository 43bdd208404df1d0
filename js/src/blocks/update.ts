// Updates the document's blocks from a new response.

import { dom } from "../dom.js";
import {
  type Block,
  findBlocks,
  findWholeBlocks,
  getSpan,
  isInBlock,
  listContent,
} from "../merge/blocks.js";
import { Drafts } from "../merge/forms.js";
import { compareClues, getClues, getKey } from "../merge/identity.js";
import { type Changes, type Guard, morph } from "../merge/morph.js";
import { pairElements } from "../merge/pairing.js";
import {
  contains,
  groupBy,
  listAncestors,
  readLiveTrees,
  readTrees,
  serialize,
  type Tree,
  walk,
} from "../merge/tree.js";
import { findLastTrees, getBaseline, isFromPage, readSource, setBaseline } from "./baseline.js";
import { removeUnsentRows } from "./partials.js";
import {
  gatherRows,
  noteNewRows,
  removeCopies,
  warnAboutForeignRows,
  warnAboutLazyPanels,
} from "./rows.js";
import { getAddress } from "./swaps.js";
import { warnOnce } from "./warnings.js";

/**
 * The start markers of blocks from a POST, a partial or another address that the last response did
 * not have, with that response's address. At any other address, as after a modal, they get a new try.
 */
const absent = new WeakMap<Comment, string>();

/** Returns the blocks that a refresh can update. Nothing renews the signatures of the others. */
export function listLiveBlocks(): Block[] {
  return findBlocks(document).filter(({ start }) => absent.get(start) !== getAddress());
}

/**
 * Updates each block from its counterpart in `page`. A block of the page that has none is emptied,
 * and any other stays as it is. `emptied` tells whether one that had a signature was emptied.
 * It leaves the blocks in `withheld` alone.
 */
export function updateBlocks(
  page: Document,
  withheld: Block[] = [],
): Changes & { emptied: boolean; drafts: Drafts } {
  const changes: Changes = { added: [], retargeted: [], current: new Set() };
  let emptied = false;
  const isChosen = (block: Block) => !withheld.some(({ start }) => start === block.start);
  const blocks = findWholeBlocks(document).filter(isChosen);
  const sources = findSources(blocks, findWholeBlocks(page));
  const drafts = new Drafts(
    page,
    blocks.flatMap((block) => findLastTrees(block) ?? []),
    dom(document).querySelectorAll("form"),
  );
  const hasAccess = (block: Block) => {
    const source = sources.get(block);
    return source && (source.signature || !block.signature);
  };
  // After a login as another user, a block has another channel.
  const lost = blocks.filter(
    (block) => !hasAccess(block) || sources.get(block)?.channel !== block.channel,
  );
  /** The blocks that now show all of the response, with its trees. */
  const updated = new Map<Block, Tree[]>();
  for (const block of blocks) {
    const { start } = block;
    // The update of an outer block covers those in it, unless they are in an ignored element.
    const olds = start.isConnected && !changes.current.has(start) && getBaseline(block);
    const source = sources.get(block);
    absent.delete(start);
    if (!olds) continue;
    if (!source && !isFromPage(block)) {
      if (block.signature)
        warnOnce("A block cannot update, because a GET of the address lacks it.", start.parentNode);
      absent.set(start, getAddress());
      continue;
    }
    if (!source && block.signature) emptied = true;
    // An emptied block loses its signature. It keeps its channel, so that it can fill again.
    start.data = source?.start.data ?? start.data.split(" ", 3).join(" ");
    const news = source ? readTrees(listContent(source)) : [];
    const guard: Guard = {
      isPinned: (node) => drafts.isPinned(node),
      keepEditor(editor) {
        const isLost = lost.some((other) => isInBlock(other, editor.old.live as Node));
        return drafts.keepEditor(editor, !isLost);
      },
      hold: () => drafts.hold(block, source as Block, olds, news),
    };
    gatherRows(block, news, blocks);
    const addedBefore = changes.added.length; // by the updates of other blocks
    const shown = morph(getSpan(block), olds, news, changes, hasAccess(block) ? guard : undefined);
    noteNewRows(olds, changes.added.slice(addedBefore));
    removeCopies(shown, [...dom(start.parentNode as Element).querySelectorAll("[id]")]);
    warnAboutLazyPanels(shown);
    // The server's copy does not describe a block in which changes wait.
    setBaseline(block, shown, drafts.staleBlocks.has(block) ? undefined : source);
    if (!drafts.staleBlocks.has(block)) updated.set(block, shown);
  }
  drafts.finish(changes.current);
  removeUnsentRows([...updated.keys()], (row) => changes.current.has(row) || drafts.isPinned(row));
  if (!withheld.length && !drafts.staleBlocks.size) updated.forEach(warnAboutForeignRows);
  for (const block of withheld) {
    // Its baseline no longer describes the blocks in it.
    const hasChanged = blocks.some(({ start }) => isInBlock(block, start));
    if (hasChanged) setBaseline(block, readLiveTrees(listContent(block)));
  }
  return { ...changes, emptied, drafts };
}

function findSources(blocks: Block[], fetched: Block[]): Map<Block, Block> {
  const sources = new Map<Block, Block>();
  // Templates without a name share their tags. A block without a channel may lack the hash.
  const getName = (block: Block) =>
    `${block.tag} ${block.channel && block.channel + readSource(block)}`;
  const unused = groupBy(fetched, getName);
  const own = new Set(blocks.filter(isFromPage));
  const [before, after] = [[...own], fetched].map((all) => groupBy(all, ({ tag }) => tag));
  const settled = new Set<Block>();
  for (const [name, group] of groupBy([...own], getName)) {
    for (const [block, source] of pairByRows(group, unused.get(name) ?? [])) {
      settled.add(block);
      if (source) sources.set(block, source);
      unused.set(name, unused.get(name)?.filter((other) => other !== source) ?? []);
    }
  }
  for (const block of new Set([...own, ...blocks])) {
    if (settled.has(block)) continue;
    // The only block of a tag may change its channel, as after a login.
    const isOnly =
      own.has(block) && [before, after].every((byTag) => byTag?.get(block.tag)?.length === 1);
    const name = getName(isOnly ? (after?.get(block.tag)?.[0] as Block) : block);
    const source = unused.get(name)?.shift();
    if (source) sources.set(block, source);
  }
  return sources;
}

/**
 * Blocks in a loop can share a channel. The rows around them then tell which is which, because
 * those do not move when the server's do. Returns nothing if the order can be trusted.
 */
function pairByRows(blocks: Block[], fetched: Block[]): [Block, Block | undefined][] {
  const [first, second] = blocks.length > 1 ? blocks : fetched;
  if (!first || !second || first.nested) return [];
  const depth =
    listAncestors(first.start).findIndex((ancestor) => contains(ancestor, second.start)) - 1;
  const readRows = (all: Block[]) => {
    const rows = all.map(({ start }) => listAncestors(start)[depth] ?? start);
    const isLoop = rows.every((row) => dom(row).parentNode === dom(rows[0])?.parentNode);
    const trees = isLoop && depth > 0 ? readTrees(new Set(rows)) : [];
    const content = new Set(all.flatMap(listContent));
    for (const tree of walk(trees)) {
      tree.children = tree.children.filter(
        (child) => child.name !== "#comment" && !content.has(child.source),
      );
    }
    return trees;
  };
  const olds = readRows(blocks);
  const news = readRows(fetched);
  if (olds.length < blocks.length || news.length < fetched.length) return [];
  const pairs = pairElements(olds, news);
  const places = new Map(news.map((next, index) => [pairs.get(next), index]));
  // An unpaired row may only have a new text, unless its key or a link says otherwise.
  const isInPlace = (old: Tree, index: number) => {
    if (places.has(old)) return places.get(old) === index;
    const { conflicts } = compareClues(getClues(old), getClues(news[index] as Tree));
    return !getKey(old) && !conflicts.some(({ renumbered }) => renumbered);
  };
  const areAlike = new Set([...olds, ...news].map(serialize)).size === 1;
  if (areAlike || (olds.length === news.length && olds.every(isInPlace))) return [];
  return blocks.map((block, index) => [block, fetched[places.get(olds[index]) ?? -1]]);
}
