// Decides which elements of two responses are the same. An element must never stand for two
// rows, so a doubtful pair is left unpaired, and the page gets a new element.
//
// A key decides first, unless the row's links contradict it. Then come equal HTML and the clues of
// identity.ts. A fixed panel, such as a dashboard's card, needs neither: it keeps its elements if
// its heading is unchanged and unique among its siblings. What is left pairs by its place.
import {
  type Clue,
  compareClues,
  describeControls,
  getClues,
  getKey,
  getPattern,
  getTitle,
  getType,
  hasNumber,
  indexClues,
  listOwnClues,
  outweighs,
} from "./identity.js";
import {
  groupBy,
  isIgnored,
  isTag,
  memoize,
  readText,
  serialize,
  type Tree,
  walk,
} from "./tree.js";

const ROW = /^(li|tr|article|dt|dd|option)$/;
const CELL = /^t[dh]$/;
const INLINE = /^(a|button|input|select|textarea|label|span|img)$/;
const LIST = /^(ul|ol|dl|table|thead|tbody|tfoot)$/;
/** Matches the kind of a heading, such as "h2." or "div.card-header". */
const HEADING = /^h\d|head(er|ing)|title|label$/;
/** Matches the slots of data that a panel displays. */
const FIGURE = /(values?|percent|amount|src)$/;

/** Maps new trees to old ones. */
export type Pairs = Map<Tree, Tree>;

/** Whether an element is surely one item of a list. */
export function isItem(tree: Tree): boolean {
  const hasDataKey = [...tree.attributes.keys()].some((name) => /^data-.+-(id|pk)$/.test(name));
  return ROW.test(tree.name) || /\d/.test(getKey(tree)) || hasDataKey;
}

export function getKind({ name, attributes }: Tree): string {
  return `${name}.${attributes.get("class")?.trim().split(/\s/)[0] ?? ""}`;
}

export const getShape: (tree: Tree) => string = memoize(
  ({ name, children }) => `${name}(${children.filter(isTag).map(getShape)})`,
);

/** Returns the children that have a sibling with the same structure. */
const findAlike = memoize(({ children }) => {
  const boxes = children.filter((child) => !CELL.test(child.name) && child.children.some(isTag));
  const groups = groupBy(boxes, (box) => getKind(box) + getShape(box) + describeControls(box));
  return new Set([...groups.values()].filter(({ length }) => length > 1).flat());
});

/** Returns the links and labels that differ from a sibling only in a number, as in a list group. */
const findInlineRows = memoize(({ children }) => {
  const groups = groupBy(children, (child) => {
    const clues = /^(a|label)$/.test(child.name) ? [...getClues(child).values()] : [];
    return clues.some(hasNumber) ? `${child.name} ${clues.map(getPattern)}` : [];
  });
  return new Set([...groups.values()].filter(({ length }) => length > 1).flat());
});

interface Parts {
  items: Tree[];
  clues: Clue[];
  text: string;
}

/** Splits an element into the items in it, and the clues and the text around them. */
function split(tree: Tree, parts: Parts = { items: [], clues: [], text: "" }): Parts {
  parts.clues.push(...listOwnClues(tree));
  if (tree.name === "#text") parts.text += readText(tree);
  for (const child of tree.children) {
    child.listed ||= findAlike(tree).has(child);
    const isListed = child.listed || isItem(child) || LIST.test(tree.name);
    const isRow = INLINE.test(child.name) ? findInlineRows(tree).has(child) : isListed;
    if (isRow && isTag(child)) parts.items.push(child);
    else if (!isIgnored(child)) split(child, parts);
  }
  return parts;
}

function compareAroundItems(old: Tree, next: Tree) {
  const before = indexClues(split(old).clues);
  const after = indexClues(split(next).clues);
  return compareClues(before, after, getClues(old), getClues(next));
}

/** One parent's elements, before and after, and the pairs found so far. */
class Siblings {
  readonly pairs: Pairs = new Map();
  private readonly taken = new Set<Tree>();
  private readonly groups = new Map<unknown, Map<string, Tree[]>[]>();

  constructor(
    readonly olds: Tree[],
    readonly news: Tree[],
  ) {}

  get done(): boolean {
    return this.pairs.size === Math.min(this.olds.length, this.news.length);
  }

  isFree(tree: Tree): boolean {
    return !this.taken.has(tree);
  }

  pair(old: Tree, next: Tree): void {
    if (!this.isFree(old) || !this.isFree(next) || getType(old) !== getType(next)) return;
    this.pairs.set(next, old);
    this.taken.add(old).add(next);
  }

  /** Returns the old and the new elements that have `key`, paired or not. */
  find(getKeys: (tree: Tree) => string | Iterable<string>, key: string): [Tree[], Tree[]] {
    const groups =
      this.groups.get(getKeys) ?? [this.olds, this.news].map((trees) => groupBy(trees, getKeys));
    this.groups.set(getKeys, groups);
    return [groups[0]?.get(key) ?? [], groups[1]?.get(key) ?? []];
  }

  /** Pairs elements that alone have a key on their side, if `accept` agrees. */
  pairUnique(
    getKeys: (tree: Tree) => string | Iterable<string>,
    accept: (old: Tree, next: Tree, key: string) => boolean,
  ): void {
    for (const next of this.news) {
      if (this.done) return;
      const keys = this.isFree(next) ? getKeys(next) : [];
      for (const key of typeof keys === "string" ? [keys] : keys) {
        const [[old, ...others], news] = this.find(getKeys, key);
        if (!old || others.length || news.length > 1 || !this.isFree(old)) continue;
        if (this.isFree(next) && accept(old, next, key)) this.pair(old, next);
      }
    }
  }

  /** Pairs elements by their position among those with the same key, if none came or went. */
  pairInOrder(getKey: (tree: Tree) => string, accept: (old: Tree, next: Tree) => boolean): void {
    if (this.done) return;
    for (const key of new Set(this.news.map(getKey))) {
      const [olds, news] = this.find(getKey, key);
      if (olds.length !== news.length) continue;
      news.forEach((next, index) => {
        const old = olds[index] as Tree;
        if (this.isFree(old) && this.isFree(next) && accept(old, next)) this.pair(old, next);
      });
    }
  }

  /** Whether the text of either element belongs to a sibling on the other side. */
  hasShifted(old: Tree, next: Tree, getText = getTitle): boolean {
    const isOnBothSides = (text: string) =>
      text !== "" && this.find(getText, text).every(({ length }) => length === 1);
    return getText(old) !== getText(next) && [old, next].map(getText).some(isOnBothSides);
  }
}

/**
 * Pairs the elements among siblings that something identifies.
 * With `parent`, the element that contains them, also pairs the layout around the rows.
 */
export function pairElements(olds: Tree[], news: Tree[], parent?: { item?: Tree }): Pairs {
  const siblings = new Siblings(olds.filter(isTag), news.filter(isTag));
  if (parent) markRepeated(siblings);
  pairByKey(siblings);
  // <option value="7">Ash</option> → <option value="7">Elm</option>
  siblings.pairUnique(getType, (_, { name }) => name === "option");
  // <li>Ash</li> → <li>Ash</li>
  siblings.pairUnique(serialize, (_, { name }) => name !== "dd");
  pairDuplicates(siblings);
  pairGroups(siblings);
  pairByClues(siblings);
  if (parent) {
    pairSlides(siblings);
    pairPanels(siblings);
    pairFigures(siblings);
    pairLayout(siblings, parent.item);
  }
  pairDuplicates(siblings);
  pairDefinitions(siblings);
  for (const [next, old] of siblings.pairs) {
    next.repeated ||= old.repeated;
    next.listed ||= old.listed;
    next.inPanel ||= next.repeated && !!getHeading(next) && getHeading(old) === getHeading(next);
  }
  return siblings.pairs;
}

/** Marks possible rows: `<div class="note">…</div><div class="note">…</div>` */
function markRepeated({ olds, news }: Siblings): void {
  const getLooks = (tree: Tree) => {
    const controls = describeControls(tree);
    return controls ? [getKind(tree), getShape(tree) + controls] : [getKind(tree)];
  };
  for (const side of [olds, news]) {
    if (side.length < 2) continue;
    for (const group of groupBy(side, getLooks).values()) {
      if (group.length > 1) for (const tree of group) tree.repeated = true;
    }
  }
}

/** `<li id="row-7">Ash</li>` → `<li id="row-7">Elm</li>` */
function pairByKey(siblings: Siblings): void {
  const getKeyPattern = (tree: Tree) => getKey(tree).replace(/\d+/, "#");
  // Ids that count from 0 or 1 may be a loop's counter, which passes from row to row.
  const counts = (trees: Tree[]) => {
    const numbers = trees.map((tree) => Number(getKey(tree).match(/\d+/)?.[0]));
    return Math.max(...numbers) <= trees.length;
  };
  const isCounter = new Map<string, boolean>();
  siblings.pairUnique(getType, (old, next) => {
    if (!getKey(next)) return false;
    const pattern = getKeyPattern(next);
    if (!isCounter.has(pattern)) {
      isCounter.set(pattern, siblings.find(getKeyPattern, pattern).every(counts));
    }
    if (!pattern.includes("#") || serialize(old) === serialize(next)) return true;
    const { shared, conflicts } = compareAroundItems(old, next);
    const isRetargeted = conflicts.some(
      (conflict) => conflict.rank === "action" && conflict.renumbered,
    );
    // A counter can also start at a page's offset.
    if (!isCounter.get(pattern)) return !(isRetargeted && siblings.hasShifted(old, next));
    const isTarget = (clue: Clue) => clue.rank !== "data" && hasNumber(clue);
    if (shared.some(isTarget) && !isRetargeted) return true;
    const isNamesake = siblings.find(getTitle, getTitle(next)).some(({ length }) => length > 1);
    const isOther = (getTitle(old) !== getTitle(next) || isNamesake) && conflicts.some(isTarget);
    return !isOther && !siblings.hasShifted(old, next, readText);
  });
}

/** Equal elements belong to the element before them: `<p>Ash</p><hr><p>Elm</p><hr>` */
function pairDuplicates(siblings: Siblings): void {
  if (siblings.done) return;
  const { olds, news, pairs } = siblings;
  const measureRun = (trees: Tree[], start: number) => {
    const html = serialize(trees[start] as Tree);
    let end = start;
    while (trees[end] && serialize(trees[end] as Tree) === html) end++;
    return end - start;
  };
  const positions = new Map(olds.map((old, index) => [old, index]));
  for (let index = 0, length = 0; index < news.length; index += length) {
    length = measureRun(news, index);
    const [equals, { length: total }] = siblings.find(serialize, serialize(news[index] as Tree));
    const anchor = pairs.get(news[index - 1] as Tree);
    let start = index ? (positions.get(anchor as Tree) ?? Number.NaN) + 1 : 0;
    if (total === length && equals.length === length && equals[0]?.name !== "dd")
      start = positions.get(equals[0] as Tree) ?? 0;
    if (!equals.includes(olds[start] as Tree) || measureRun(olds, start) !== length) continue;
    for (let step = 0; step < length; step++) {
      siblings.pair(olds[start + step] as Tree, news[index + step] as Tree);
    }
  }
}

/** A <dd> belongs to the term before it: `<dt>Due</dt><dd>May</dd>` → `…<dd>June</dd>` */
function pairDefinitions(siblings: Siblings): void {
  const { olds, news, pairs } = siblings;
  news.forEach((next, index) => {
    const term = next.name === "dd" && pairs.get(news[index - 1] as Tree);
    const old = term && olds[olds.indexOf(term) + 1];
    if (old && !compareAroundItems(old, next).conflicts.length) siblings.pair(old, next);
  });
}

/**
 * A group, such as a column of a board, stays the same while its items come and go:
 * `<div>To do (0)<ul></ul></div>` → `<div>To do (1)<ul><li>Ash</li></ul></div>`
 */
function pairGroups(siblings: Siblings): void {
  const getFrame = memoize((tree) => getKind(tree) + split(tree).text.replace(/\d+/g, ""));
  const agrees = (old: Tree, next: Tree) =>
    getFrame(old) === getFrame(next) && !compareAroundItems(old, next).conflicts.length;
  const listItems = (tree: Tree) =>
    split(tree)
      .items.filter((item) => isItem(item) || describeControls(item))
      .map((item) => getKey(item) || serialize(item));
  siblings.pairUnique(getFrame, (old, next) => {
    const before = listItems(old);
    const after = listItems(next);
    if (!split(next).text || !agrees(old, next) || `${before}` === `${after}`) return false;
    const kept = new Set(before);
    const isNumbered = (item: string) => kept.has(item) && /\d/.test(item);
    const { conflicts } = compareClues(getClues(old), getClues(next));
    return !conflicts.length || after.some(isNumbered);
  });
  // Groups that differ only in a number, such as `<div>Week 1<ul>…</ul></div>`, need a shared item.
  siblings.pairUnique(listItems, (old, next) => {
    const isAlone = siblings.find(getKind, getKind(next)).some(({ length }) => length < 2);
    return !isAlone && !ROW.test(next.name) && agrees(old, next);
  });
}

/** `<li><a href="/rows/7">Ash</a></li>` → `<li><a href="/rows/7">Elm</a></li>` */
function pairByClues(siblings: Siblings): void {
  const listKeys = (tree: Tree) => getClues(tree).keys();
  const listSlots = (tree: Tree) => [...getClues(tree).values()].map(({ slot }) => slot);
  const describe = memoize((tree) => [...listKeys(tree)].join());
  const isUnique = ({ slot, value }: Clue) =>
    siblings.find(listKeys, `${slot}=${value}`).every(({ length }) => length < 2);
  // Rows that have the same clues show that these are attributes, such as a category.
  let distinct: boolean | undefined;
  const areDistinct = () =>
    [siblings.olds, siblings.news].every((side) =>
      [...groupBy(side, describe)].every(([clues, { length }]) => !clues || length < 2),
    );

  siblings.pairUnique(listKeys, (old, next, key) => {
    if (getKey(next)) return false; // pairByKey has decided
    const clue = getClues(next).get(key) as Clue;
    const { shared, conflicts } = compareClues(getClues(old), getClues(next));
    const sameTitle = getTitle(old) === getTitle(next);
    if (!outweighs({ shared: shared.filter(isUnique), conflicts }, sameTitle)) return false;
    if (clue.rank === "action" && hasNumber(clue)) return true;
    distinct ??= areDistinct();
    if (!distinct && !(sameTitle && hasNumber(clue))) return false;
    if (clue.rank === "link" && hasNumber(clue)) return true;
    // In a list of one, even a constant is unique.
    const hasPeers = siblings.find(listSlots, clue.slot).some(({ length }) => length > 1);
    const isTelling = hasPeers || sameTitle || hasNumber(clue) || clue.rank === "link";
    return isTelling && !siblings.hasShifted(old, next);
  });
  // A row's only link can change: <li>Ash <a href="/3/done"> → <li>Ash <a href="/3/undo">
  siblings.pairUnique(getTitle, (old, next, title) => {
    const { shared, conflicts } = compareClues(getClues(old), getClues(next));
    if (!title || getKey(next) || !conflicts.some(({ rank }) => rank !== "data")) return false;
    return outweighs({ shared: shared.filter(isUnique), conflicts }, true);
  });
}

/** Returns the text of the first heading. Except in a list's item, any first text can be one. */
const getHeading = memoize((tree) => {
  const headings = walk(tree.children).filter((part) => HEADING.test(getKind(part)));
  return headings.map(getTitle).find(Boolean) ?? (ROW.test(tree.name) ? "" : getTitle(tree));
});

/** `<div><h2>Sales</h2><p>4 orders</p></div>` → `<div><h2>Sales</h2><p>5 orders</p></div>` */
function pairPanels(siblings: Siblings): void {
  const listPatterns = (tree: Tree) => [...getClues(tree).values()].map(getPattern);
  const readItems = (tree: Tree) => `${split(tree).items.map(readText)}`;
  siblings.pairUnique(getHeading, (old, next, heading) => {
    if (!heading || getKey(next) || INLINE.test(next.name)) return false;
    // The keys in a panel's list are not its own, unlike those in a row's menu.
    const { conflicts } =
      split(next).text && readItems(old) !== readItems(next)
        ? compareAroundItems(old, next)
        : compareClues(getClues(old), getClues(next));
    const isAlone = siblings.find(getKind, getKind(old))[0].length < 2;
    return conflicts.every((clue) => {
      if (clue.rank === "data" && (!clue.renumbered || FIGURE.test(clue.slot))) return true;
      // Every row of a loop has a key, so a link that only this panel has is none.
      const isOwn = siblings.find(listPatterns, getPattern(clue))[0].length < 2;
      return clue.rank !== "action" && clue.renumbered && isOwn && !isAlone;
    });
  });
}

/** Whether both are parts of a panel that only display something. */
function isFigure(old: Tree, next: Tree): boolean {
  return (
    !!next.inPanel && [old, next].every((tree) => !getClues(tree).size && !describeControls(tree))
  );
}

/** Values can pass from slide to slide: `<p><b>Tea</b> latest</p>` → `<p><b>Jam</b> latest</p>` */
function pairSlides(siblings: Siblings): void {
  const getCaption = (tree: Tree) => walk([tree]).map(getTitle).filter(Boolean).slice(-1);
  const { olds, news } = siblings;
  if (!news[0]?.inPanel) return;
  siblings.pairUnique(
    getCaption,
    (old, next) =>
      isFigure(old, next) && !ROW.test(next.name) && olds.indexOf(old) === news.indexOf(next),
  );
}

/** A panel's other parts pair by a label, or by their place: `<p>4 late</p>` → `<p>5 late</p>` */
function pairFigures(siblings: Siblings): void {
  const listTexts = (tree: Tree) =>
    (ROW.test(tree.name) ? [tree] : walk([tree]))
      .map(getTitle)
      .filter((text) => /^\D+$/.test(text));
  siblings.pairUnique(listTexts, isFigure);
  siblings.pairInOrder(
    getKind,
    (old, next) => isFigure(old, next) && !ROW.test(next.name) && !siblings.hasShifted(old, next),
  );
}

/**
 * Pairs wrappers, cells and labels by their place: `<td>Ash</td>` → `<td>Elm</td>`.
 * `item` is the row that they are in.
 */
function pairLayout(siblings: Siblings, item?: Tree): void {
  const getName = ({ name }: Tree) => name;
  const getControls = (tree: Tree) => getKind(tree) + (describeControls(tree) || getShape(tree));

  function accept(old: Tree, next: Tree): boolean {
    if (getKey(next)) return false;
    if (isIgnored(old) && !ROW.test(next.name)) return true;
    if (ROW.test(next.name)) return false;
    if (CELL.test(next.name) || LIST.test(next.name)) {
      const before = indexClues(listOwnClues(old));
      const after = indexClues(listOwnClues(next));
      return compareClues(before, after).conflicts.every(({ rank }) => rank === "data");
    }
    if (old.repeated || next.repeated) {
      const peers = siblings.find(getControls, getControls(next));
      const hasPeers = peers.some(({ length }) => length > 1);
      const isDistinct = !hasPeers && peers[0][0] === old;
      const isLastRow =
        old.listed || siblings.find(getKind, getKind(next)).some(({ length }) => length < 2);
      const isLabel = item && (!describeControls(next) || getTitle(old) === getTitle(next));
      if (!isLabel && (!isDistinct || isLastRow)) return false;
      if (siblings.hasShifted(old, next)) return false;
    }
    // What looks like a wrapper can be the only row of a list.
    const sameTitle = getTitle(old) === getTitle(next);
    const { shared, conflicts } = compareAroundItems(old, next);
    const doubts = conflicts.filter(({ rank, renumbered, slot, value }) => {
      if (rank === "data") {
        // Below an unchanged title, a number elsewhere than on the row or a control is a quantity.
        const isOwn = listOwnClues(old).some((own) => own.slot === slot && own.value === value);
        const isKey = !sameTitle || isOwn || /^(a|button) /.test(slot);
        return !item && renumbered && isKey && !split(next).items.length;
      }
      return !item || (renumbered && (rank === "action" || !(sameTitle || ROW.test(item.name))));
    });
    return outweighs({ shared, conflicts: doubts }, sameTitle);
  }

  siblings.pairInOrder(getKind, accept);
  siblings.pairInOrder(getName, accept);
  // These find an element after a sibling of its kind has come or gone.
  siblings.pairUnique(getControls, accept);
  siblings.pairUnique(getType, (old, next) => next.attributes.has("name") && accept(old, next));
}

/** Adds the texts and comments to `pairs`. They belong to a neighbour: `<b>Ash</b> 4 m` */
export function pairTexts(olds: Tree[], news: Tree[], pairs: Pairs): void {
  const positions = new Map(olds.map((old, index) => [old, index]));
  const taken = new Set(pairs.values());
  function scan(step: number, exact: boolean): void {
    let position = step > 0 ? -1 : olds.length;
    for (const next of step > 0 ? news : [...news].reverse()) {
      const old = olds[position + step];
      const fits = old?.name === next.name && (!exact || serialize(old) === serialize(next));
      if (fits && !isTag(next) && !pairs.has(next) && !taken.has(old)) {
        pairs.set(next, old);
        taken.add(old);
      }
      position = positions.get(pairs.get(next) as Tree) ?? Number.NaN;
    }
  }
  for (const exact of [true, false]) {
    scan(1, exact);
    scan(-1, exact);
  }
}
