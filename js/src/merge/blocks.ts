// The blocks of the {% live %} tag. They are marked by comments, which are valid anywhere:
// <!--tidegate TAG CHANNEL SIGNATURE every=SECONDS--> ... <!--/tidegate-->
// A Jinja block has the URL of a route for its CHANNEL, and the word "route" for its SIGNATURE.
import { dom } from "../dom.js";
import type { Span } from "./morph.js";
import { contains, listSiblings } from "./tree.js";

export interface Block {
  /** Identifies the template tag. Blocks in a loop share it. */
  tag: string;
  channel?: string;
  signature?: string;
  /** Seconds between refreshes by the clock. */
  every?: number;
  start: Comment;
  end: Comment;
  nested: boolean;
}

/** Returns the blocks in the order of their ends, so inner ones come first. */
export function findBlocks(page: Document): Block[] {
  const blocks: Block[] = [];
  const starts: Comment[] = [];
  const walker = dom(page).createTreeWalker(page, NodeFilter.SHOW_COMMENT);
  while (walker.nextNode()) {
    const comment = walker.currentNode as Comment;
    if (comment.data.startsWith("tidegate ")) starts.push(comment);
    const start = comment.data === "/tidegate" && starts.pop();
    if (!start) continue;
    const [marker = "", seconds] = start.data.split(" every=");
    const [, tag = "", channel, signature] = marker.split(" ");
    const every = Number(seconds) || undefined;
    blocks.push({ tag, channel, signature, every, start, end: comment, nested: starts.length > 0 });
  }
  return blocks;
}

/** Returns the blocks whose markers are siblings, outer ones first. */
export function findWholeBlocks(page: Document): Block[] {
  const blocks = findBlocks(page);
  // The parser puts the end marker into a <tbody> that it implied, or an element left open.
  for (const { start, end } of blocks) {
    const parent = start.parentNode as Node;
    while (end.parentNode !== parent && contains(parent, end)) dom(end.parentElement)?.after(end);
  }
  return blocks
    .filter(({ start, end }) => start.parentNode === end.parentNode)
    .sort((a, b) => (isBefore(a.start, b.start) ? -1 : 1));
}

/** Whether a live block cannot update, because the parser has separated its markers. */
export function hasSplitBlock(page: Document): boolean {
  const whole = findWholeBlocks(page).map(({ start }) => start);
  // The update of an outer block covers those in it.
  return findBlocks(page).some(
    (block) => isLive(block) && !block.nested && !whole.includes(block.start),
  );
}

export function getSpan({ start, end }: Block): Span {
  return { parent: start.parentNode as Node, start, end };
}

export function listContent({ start, end }: Block): ChildNode[] {
  return listSiblings(start.nextSibling, end);
}

/** Whether events or the clock refresh the block. */
export function isLive({ signature, every }: Block): boolean {
  return !!(signature || every);
}

export function isInBlock({ start, end }: Block, node: Node): boolean {
  return isBefore(start, node) && isBefore(node, end);
}

function isBefore(first: Node, second: Node): boolean {
  return !!(dom(first).compareDocumentPosition(second) & Node.DOCUMENT_POSITION_FOLLOWING);
}
