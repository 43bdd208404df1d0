// Pairs an edited form or an editor, and the elements around its controls, where pairing.ts had
// doubts. Those elements cannot be replaced, so leaving them unpaired would show the form twice.
import {
  type Clue,
  compareClues,
  describeControls,
  getClues,
  getKey,
  getTitle,
  hasNumber,
  listOwnClues,
} from "./identity.js";
import { link, unlink } from "./morph.js";
import { getKind, isItem } from "./pairing.js";
import { memoize, type Tree, walk } from "./tree.js";

export const CONTROL = /^(button|input|select|textarea)$/;

export const dropDigits = (text: string) => text.replace(/\d+/g, "");

/** Equal for the rows of one loop. */
const getLooks = memoize((tree) => getKind(tree) + dropDigits(describeControls(tree)));

const listNames = (tree: Tree) => walk([tree]).flatMap((part) => part.attributes.get("name") ?? []);

/** Returns the values of fields such as "id" and "form-0-id". */
export function listRecords(trees: Tree[]): string[] {
  return walk(trees)
    .filter(({ attributes }) => /\b(id|pk|uuid)\]?$/.test(attributes.get("name") ?? ""))
    .map(({ attributes }) => attributes.get("value") ?? "");
}

/**
 * Whether two elements show the same record. `others` are the elements that `old` could be confused
 * with. The first of these steps that has an answer decides:
 *
 * 1. Each has one field with a primary key.
 * 2. Something proves that they are different records.
 * 3. Signs of sameness are counted. One is enough, but a row that has look-alikes needs two.
 */
export function isSameRecord(old: Tree, next: Tree, others: Tree[] = []): boolean {
  const before = listRecords([old]);
  const after = listRecords([next]);
  if (before.length === 1 && after.length === 1) return before[0] === after[0];

  const { shared, conflicts } = compareClues(getClues(old), getClues(next));
  /** The links and actions in which a number has changed, as from /rows/7 to /rows/8. */
  const retargeted = conflicts.filter(({ rank, renumbered }) => renumbered && rank !== "data");
  // A form's hx-vals can hold a version number, so they prove nothing.
  const submitsElsewhere = retargeted.some(({ slot }) => /^form (?!.*vals)/.test(slot));
  const hasOtherKey = isItem(old) && getKey(old) !== getKey(next);
  if (submitsElsewhere || hasOtherKey || hasOtherNames(old, next)) return false;

  const peers = others.filter((other) => other !== old && getLooks(other) === getLooks(old));
  const keepsTargets = !retargeted.length;
  const keepsTitle = hasSameTitle(old, next, peers);
  const keepsOwnKey = shared.some((clue) => isOwnKey(clue, peers));
  const signs = [keepsTargets, keepsTitle, keepsOwnKey].filter(Boolean);
  const needed = peers.length ? 2 : 1;
  return signs.length >= needed;
}

/** Fields can carry the key in their names, as "qty-7" does. Whether all changed, and the title too. */
function hasOtherNames(old: Tree, next: Tree): boolean {
  const oldNames = new Set(listNames(old));
  const newNames = listNames(next);
  if (!oldNames.size || !newNames.length) return false;
  return !newNames.some((name) => oldNames.has(name)) && getTitle(old) !== getTitle(next);
}

/** Whether `next` has the title of `old`, and that title tells `old` from its look-alikes. */
function hasSameTitle(old: Tree, next: Tree, peers: Tree[]): boolean {
  const title = getTitle(old);
  const hasWords = (tree: Tree) => dropDigits(getTitle(tree)) === dropDigits(title);
  // A number in a title is usually a count, as in "Ash (3)".
  if (!peers.some(hasWords)) return hasWords(next);
  // Among "Order 7" and "Order 8", the number is the name.
  return getTitle(next) === title && !peers.some((peer) => getTitle(peer) === title);
}

/** Whether a clue can name a record, and none of the look-alikes has it. */
function isOwnKey(clue: Clue, peers: Tree[]): boolean {
  const isKey = clue.rank === "data" ? clue.slot === "form id" : hasNumber(clue);
  return isKey && !peers.some((peer) => getClues(peer).has(`${clue.slot}=${clue.value}`));
}

/** Pairs a form, its ancestors, and the elements that `isWanted`. Returns the form's successor. */
export function pairAround(
  form: Element,
  olds: Tree[],
  news: Tree[],
  isWanted: (old: Tree) => boolean,
): Tree | undefined {
  const next = pairForm(form, olds, news);
  // Controls and forms are never paired by likeness alone.
  const isWrapper = (old: Tree) => !CONTROL.test(old.name) && old.live !== form && isWanted(old);
  pairWrappers(next?.previous?.children ?? olds, next?.children ?? news, isWrapper);
  return next;
}

/** Pairs each element that `isWanted`, at any depth, if exactly one can be its successor. */
function pairWrappers(olds: Tree[], news: Tree[], isWanted: (old: Tree) => boolean): void {
  for (const old of olds.filter(isWanted)) {
    let next = news.find(({ previous }) => previous === old);
    if (!next) {
      const describe = old.repeated ? getLooks : getKind;
      const candidates = news.filter(
        (tree) =>
          !tree.previous && describe(tree) === describe(old) && isSameRecord(old, tree, olds),
      );
      if (candidates.length !== 1) continue;
      next = candidates[0] as Tree;
      link(old, next);
    }
    pairWrappers(old.children, next.children, isWanted);
  }
}

/** Returns the successor of a form, and pairs their ancestors. */
function pairForm(form: Element, oldRoots: Tree[], newRoots: Tree[]): Tree | undefined {
  const olds = walk(oldRoots);
  const news = walk(newRoots);
  const old = olds.find(({ live }) => live === form);
  const paired = news.find(({ previous }) => previous?.live === form);
  if (paired || !old) return paired;

  const taken = new Set(news.flatMap((tree) => (tree.previous ? [tree, tree.previous] : [])));
  /** Returns a tree and its unpaired ancestors, from the inside out. */
  const listPath = (tree: Tree | undefined, all: Tree[]): Tree[] => {
    if (!tree || taken.has(tree)) return [];
    return [tree, ...listPath(findParent(tree, all), all)];
  };
  const path = listPath(old, olds);
  const hasPeers = (tree: Tree) =>
    olds.some((other) => other !== tree && getLooks(other) === getLooks(tree) && other.repeated);
  // A lone <article> is usually the frame of a page.
  const row =
    path.find((tree) => isItem(tree) && (tree.name !== "article" || getKey(tree))) ??
    path.find(hasPeers);
  const getTarget = (tree: Tree) => JSON.stringify(listOwnClues(tree));
  const isNamed = getKey(old) || listOwnClues(old).some(hasNumber);
  const candidates = news.filter((candidate) => {
    if (candidate.name !== old.name || candidate.previous) return false;
    const nextPath = listPath(candidate, news);
    // Elsewhere in the block, a form without an id or a key in its action is another row's.
    const hasMoved = findParent(nextPath.at(-1), news)?.previous !== findParent(path.at(-1), olds);
    if (hasMoved && !(isNamed && getTarget(candidate) === getTarget(old))) return false;
    return !row || isSameRecord(row, nextPath[path.indexOf(row)] ?? candidate, olds);
  });
  for (const describe of [getTarget, getLooks, (tree: Tree) => getKey(tree) || tree]) {
    const [next, rival] = candidates.filter((candidate) => describe(candidate) === describe(old));
    if (!next || rival) continue;
    // From the outside in. If the server has added a wrapper, the form moves into it.
    const nextPath = listPath(next, news);
    while (path.length > 1 && nextPath.length > 1) {
      relink(path.pop() as Tree, nextPath.pop() as Tree, news);
    }
    relink(old, next, news);
    return next;
  }
}

function findParent(tree: Tree | undefined, all: Tree[]): Tree | undefined {
  return all.find(({ children }) => children.includes(tree as Tree));
}

function relink(old: Tree, next: Tree, news: Tree[]): void {
  unlink(old, news);
  for (const tree of walk([next])) tree.previous = undefined;
  link(old, next);
}
