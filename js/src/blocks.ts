// The blocks of Django's {% live %} tag. They are marked by comments, which are valid anywhere:
// <!--tidegate TAG CHANNEL SIGNATURE every=SECONDS--> ... <!--/tidegate-->
import { listSiblings, morph } from "./morph.js";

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

export function findBlocks(page: Document): Block[] {
  const blocks: Block[] = [];
  const starts: Comment[] = [];
  const walker = page.createTreeWalker(page, NodeFilter.SHOW_COMMENT);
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

/**
 * Updates each block from its counterpart in `page`, and empties those that have none.
 * Returns whether it emptied a block that had a signature.
 */
export function updateBlocks(page: Document): boolean {
  let emptied = false;
  const [current, fetched] = [findOutermost(document), findOutermost(page)];
  const unused = new Set(fetched);
  for (const block of current) {
    const withTag = (blocks: Block[]) => blocks.filter(({ tag }) => tag === block.tag);
    const candidates = withTag([...unused]);
    const isOnly = withTag(current).length === 1 && candidates.length === 1;
    const source = candidates.find(({ channel }) => isOnly || channel === block.channel);
    if (source) unused.delete(source);
    else if (block.signature) emptied = true;
    // An emptied block loses its signature. It keeps its channel, so that it can fill again.
    block.start.data = source?.start.data ?? block.start.data.split(" ", 3).join(" ");
    const nodes = source ? listSiblings(source.start.nextSibling, source.end) : [];
    morph(block.start.parentNode as Node, block.start.nextSibling, block.end, nodes);
  }
  return emptied;
}

function findOutermost(page: Document): Block[] {
  const blocks = findBlocks(page);
  // The parser puts the end marker into a <tbody> that it implied, or an element left open.
  for (const { start, end } of blocks) {
    const parent = start.parentNode as Node;
    while (end.parentNode !== parent && parent.contains(end)) end.parentElement?.after(end);
  }
  return blocks.filter(({ start, end, nested }) => !nested && start.parentNode === end.parentNode);
}
