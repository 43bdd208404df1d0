// A block's baseline is its HTML as the server last sent it. A comment before the block holds a
// compressed copy: <!--tidegate-html ORIGIN PACKED PADDING STAMP SOURCE DURATION SUBMITTED ECHO-->.
// Unlike our own state, the comment is there before any script runs, and survives the snapshots
// that Turbo and htmx restore. live/pages/blocks.py describes its fields.

import { crc32 } from "../client/checksum.js";
import { type Block, findBlocks, findWholeBlocks, getSpan, listContent } from "../merge/blocks.js";
import { attach } from "../merge/morph.js";
import { isElement, parseTrees, readLiveTrees, type Tree } from "../merge/tree.js";
import { protectRejectedForms } from "./rejections.js";

const PREFIX = "tidegate-html ";
const HEX_DIGITS = "()*+,/:;=[]^_`|~";

interface Baseline {
  /** The copy that it was made from. It is outdated once the comment has another. */
  packed: string;
  /** Missing if the block has no valid copy. */
  html?: string;
  /** Parsed on first use. */
  trees?: Tree[];
}

/** By start marker. */
const baselines = new WeakMap<Comment, Baseline>();

/** The start markers of the blocks that a GET of the address, as it was then, has sent. */
const onceFromPage = new WeakSet<Comment>();

export function findComment({ start }: Block): Comment | undefined {
  const node = start.previousSibling;
  return node instanceof Comment && node.data.startsWith(PREFIX) ? node : undefined;
}

function readComment(block: Block): { origin: string; packed: string } {
  const [, origin = "", packed = ""] = findComment(block)?.data.split(" ") ?? [];
  return { origin, packed };
}

function readField(block: Block, index: number): string {
  return findComment(block)?.data.split(" ")[index] ?? "";
}

/** Returns NaN for an empty field. */
function decodeNumber(field: string): number {
  return Number.parseInt(
    [...field].map((digit) => HEX_DIGITS.indexOf(digit).toString(16)).join(""),
    16,
  );
}

/** Returns when the block's request started, by the server's clock, or NaN. */
export function readStamp(block: Block): number {
  return decodeNumber(readField(block, 4));
}

/** Returns hashes of the block's source, and of its template's name and text, if it has them. */
export function readHashes(block: Block): string[] {
  return readField(block, 5).match(/.{8}/g) ?? [];
}

/** Returns the hash of the block's own source, if it has one. */
export function readSource(block: Block): string | undefined {
  return readHashes(block)[0];
}

export function writeHashes(block: Block, hashes: string[]): void {
  const comment = findComment(block);
  const fields = comment?.data.split(" ") ?? [];
  fields[5] = hashes.join("");
  if (comment) comment.data = fields.join(" ");
}

/** Whether a block answers another request than the one that has sent `echo`. */
export function lacksEcho(block: Block, echo: number): boolean {
  // The echo is the comment's ninth field. A block without that field is accepted.
  const field = findComment(block)?.data.split(" ")[8];
  return field !== undefined && decodeNumber(field) !== echo;
}

/** Returns how long the server needs for a page, by its own estimate, or NaN. */
export function readServerMs(page: Document): number {
  const estimates = findBlocks(page).map((block) => decodeNumber(readField(block, 6)));
  return Math.max(...estimates.filter(Number.isFinite), 0) / 1000 || Number.NaN;
}

/** Whether a GET of the current address has sent the block, and not a POST or a partial. */
export function isFromPage(block: Block): boolean {
  const { origin } = readComment(block);
  return !origin || origin === hashAddress();
}

/**
 * Whether the address has changed while the blocks stayed, as when a modal shows its own address.
 * That this address lacks the blocks says nothing about the page behind the modal.
 */
export function isCovered(): boolean {
  const blocks = findBlocks(document);
  return !blocks.some(isFromPage) && blocks.some(({ start }) => onceFromPage.has(start));
}

/** The CRC-32 that the template tag computes. */
function hashAddress(): string {
  let path = location.pathname;
  try {
    path = decodeURIComponent(path);
  } catch {} // Django keeps invalid escapes too
  return crc32(`${path}?${location.search.slice(1)}`).toString(16);
}

/** Unpacks the baselines of new blocks, and finds their nodes before the user changes more. */
export async function loadBaselines(): Promise<void> {
  const blocks = findWholeBlocks(document);
  const isNew = (block: Block) => baselines.get(block.start)?.packed !== readComment(block).packed;
  for (const { start } of blocks.filter(isFromPage)) onceFromPage.add(start);
  const posted = blocks.filter((block) => isNew(block) && !isFromPage(block));
  const checksums = posted.flatMap((block) => readField(block, 7).match(/.{8}/g) ?? []);
  protectRejectedForms(posted, new Set(checksums.map(decodeNumber)));
  const loads = blocks.map(async (block) => {
    const { packed } = readComment(block);
    if (!isNew(block)) return;
    const html = await unpack(packed).catch(() => undefined);
    if (!isNew(block) || readComment(block).packed !== packed) return;
    baselines.set(block.start, { packed, html });
    if (!block.nested && block.start.isConnected) attach(getBaseline(block) ?? [], getSpan(block));
  });
  await Promise.all(loads);
}

function unpack(packed: string): Promise<string> {
  const bytes = new Uint8Array(packed.length >> 1);
  const readDigit = (index: number) => HEX_DIGITS.indexOf(packed[index] as string);
  for (let at = 0; at < bytes.length; at++)
    bytes[at] = 16 * readDigit(2 * at) + readDigit(2 * at + 1);
  const stream = new Response(bytes).body?.pipeThrough(new DecompressionStream("deflate"));
  return new Response(stream).text();
}

/** Returns undefined for a block that has appeared since `loadBaselines`. */
export function getBaseline(block: Block): Tree[] | undefined {
  const baseline = baselines.get(block.start);
  if (baseline?.packed !== readComment(block).packed) return;
  const parent = block.start.parentNode as Node;
  try {
    if (baseline.html !== undefined && isElement(parent)) {
      baseline.trees ??= parseTrees(baseline.html, parent);
    }
  } catch (error) {
    console.warn('Add "tidegate" to the trusted-types of the Content Security Policy.', error);
  }
  // Without a copy, the first refresh undoes what scripts have done so far.
  baseline.trees ??= readLiveTrees(listContent(block));
  return baseline.trees;
}

/** Returns the baseline of a block that may have left the document. */
export function findLastTrees({ start }: Block): Tree[] | undefined {
  return baselines.get(start)?.trees;
}

/** Records that `block` now shows `trees`, the content of `source` at the current address. */
export function setBaseline(block: Block, trees: Tree[], source?: Block): void {
  const packed = source ? readComment(source).packed : "";
  const comment = findComment(block) ?? new Comment();
  comment.data = `${PREFIX}${hashAddress()} ${packed}   ${readField(source ?? block, 5)}`;
  onceFromPage.add(block.start);
  if (!comment.parentNode) block.start.before(comment);
  baselines.set(block.start, { packed, trees });
}
