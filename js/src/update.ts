// Updates the document's blocks from a new response.
import { getBaseline, isFromPage, setBaseline } from "./baseline.js";
import { type Block, findBlocks, findWholeBlocks, getSpan, listContent } from "./blocks.js";
import { type Changes, morph } from "./morph.js";
import { groupBy, readTrees } from "./tree.js";

/** The start markers of blocks from a POST or a partial that the last response did not have. */
const absent = new WeakSet<Comment>();

/** Returns the blocks that a refresh can update. Nothing renews the signatures of the others. */
export function listLiveBlocks(): Block[] {
  return findBlocks(document).filter(({ start }) => !absent.has(start));
}

/**
 * Updates each block from its counterpart in `page`. A block of the page that has none is emptied,
 * and any other stays as it is. `emptied` tells whether one that had a signature was emptied.
 */
export function updateBlocks(page: Document): Changes & { emptied: boolean } {
  const changes: Changes = { added: [], retargeted: [], current: new Set() };
  let emptied = false;
  const blocks = findWholeBlocks(document);
  const sources = findSources(blocks, findWholeBlocks(page));
  for (const block of blocks) {
    const { start } = block;
    // The update of an outer block covers those in it, unless they are in an ignored element.
    const olds = start.isConnected && !changes.current.has(start) && getBaseline(block);
    const source = sources.get(block);
    absent.delete(start);
    if (!olds) continue;
    if (!source && !isFromPage(block)) {
      absent.add(start);
      continue;
    }
    if (!source && block.signature) emptied = true;
    // An emptied block loses its signature. It keeps its channel, so that it can fill again.
    start.data = source?.start.data ?? start.data.split(" ", 3).join(" ");
    const news = source ? readTrees(listContent(source)) : [];
    morph(getSpan(block), olds, news, changes);
    setBaseline(block, news, source);
  }
  return { ...changes, emptied };
}

function findSources(blocks: Block[], fetched: Block[]): Map<Block, Block> {
  const sources = new Map<Block, Block>();
  const getName = ({ tag, channel }: Block) => `${tag} ${channel}`;
  const unused = groupBy(fetched, getName);
  const own = new Set(blocks.filter(isFromPage));
  const [before, after] = [[...own], fetched].map((all) => groupBy(all, ({ tag }) => tag));
  for (const block of new Set([...own, ...blocks])) {
    // The only block of a tag may change its channel, as after a login.
    const isOnly =
      own.has(block) && [before, after].every((one) => one?.get(block.tag)?.length === 1);
    const name = getName(isOnly ? (after?.get(block.tag)?.[0] as Block) : block);
    const source = unused.get(name)?.shift();
    if (source) sources.set(block, source);
  }
  return sources;
}
