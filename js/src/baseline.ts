// A block's baseline is its HTML as the server last sent it. A comment before the block holds a
// compressed copy: <!--tidegate-html ORIGIN PACKED PADDING STAMP-->. Unlike our own state, the
// comment is there before any script runs, and survives the snapshots that Turbo and htmx restore.
import { type Block, findWholeBlocks, getSpan, listContent } from "./blocks.js";
import { rejectedForms } from "./edits.js";
import { attach } from "./morph.js";
import { isElement, parseTrees, readLiveTrees, type Tree } from "./tree.js";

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

export function findComment({ start }: Block): Comment | undefined {
  const node = start.previousSibling;
  return node instanceof Comment && node.data.startsWith(PREFIX) ? node : undefined;
}

function readComment(block: Block): { origin: string; packed: string } {
  const [, origin = "", packed = ""] = findComment(block)?.data.split(" ") ?? [];
  return { origin, packed };
}

/** Returns when the block's request started, by the server's clock, or NaN. */
export function readStamp(block: Block): number {
  const digits = [...(findComment(block)?.data.split(" ")[4] ?? "")];
  return Number.parseInt(digits.map((one) => HEX_DIGITS.indexOf(one).toString(16)).join(""), 16);
}

/** Whether a GET of the current address has sent the block, and not a POST or a partial. */
export function isFromPage(block: Block): boolean {
  const { origin } = readComment(block);
  return !origin || origin === hashAddress();
}

/** The CRC-32 that the template tag computes. */
function hashAddress(): string {
  let path = location.pathname;
  try {
    path = decodeURIComponent(path);
  } catch {} // Django keeps invalid escapes too
  let crc = -1;
  for (const byte of new TextEncoder().encode(`${path}?${location.search.slice(1)}`)) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0xedb88320 : 0);
  }
  return (~crc >>> 0).toString(16);
}

/** Unpacks the baselines of new blocks, and finds their nodes before the user changes more. */
export async function loadBaselines(): Promise<void> {
  const loads = findWholeBlocks(document).map(async (block) => {
    const { packed } = readComment(block);
    const isLoaded = () => baselines.get(block.start)?.packed === packed;
    if (isLoaded()) return;
    const html = await unpack(packed).catch(() => undefined);
    if (isLoaded() || readComment(block).packed !== packed) return;
    baselines.set(block.start, { packed, html });
    if (!isFromPage(block)) protectRejectedForms(block);
    if (!block.nested && block.start.isConnected) attach(getBaseline(block) ?? [], getSpan(block));
  });
  await Promise.all(loads);
}

/** A form that a POST has sent back with errors is a draft. A GET would show it blank. */
function protectRejectedForms(block: Block): void {
  const content = listContent(block);
  for (const form of document.querySelectorAll("form")) {
    if (!form.querySelector(".errorlist, .is-invalid, [aria-invalid=true]")) continue;
    const isInside = content.some((node) => node.contains(form));
    if (isInside) form.setAttribute("data-tidegate-ignore", "");
    if (isInside || form.contains(block.start)) rejectedForms.add(form);
  }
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
  comment.data = `${PREFIX}${hashAddress()} ${packed}`;
  if (!comment.parentNode) block.start.before(comment);
  baselines.set(block.start, { packed, trees });
}
