// A three-way merge: writes the difference between two responses to the page. Libraries such as
// idiomorph and morphdom compare with the page instead, so they undo what scripts have done.
import { dom } from "../dom.js";
import { trackInput, updateAttributes } from "./attributes.js";
import { bind, isBound, listGap } from "./binding.js";
import { type Editor, findEditors } from "./editors.js";
import { compareClues, getClues, getKey, getTitle, hasNumber } from "./identity.js";
import { takeLastSent } from "./loaded.js";
import { isItem, pairElements, pairTexts } from "./pairing.js";
import {
  contains,
  getContent,
  groupBy,
  isElement,
  isIgnored,
  isMarker,
  isTag,
  listSiblings,
  readLiveTrees,
  readText,
  readTrees,
  serialize,
  type Tree,
  walk,
} from "./tree.js";

/** The children of `parent` between two of them. A missing one stands for that end. */
export interface Span {
  parent: Node;
  start?: Node;
  end?: Node;
}

/** What a refresh has done, over all blocks. */
export interface Changes {
  /** The outermost new elements. */
  added: Element[];
  /** Elements whose links or htmx attributes have changed. */
  retargeted: Element[];
  /** The nodes that stand for the new responses. */
  current: Set<Node>;
}

interface Update extends Changes {
  /** The nodes that stand for either response. Scripts have added all others. */
  owned: Set<Node>;
  /** Set the values of controls. They run last, when a <select> has lost its old options. */
  restores: (() => void)[];
}

/** Finds the nodes of `trees` in the page. Returns all that it knows. */
export function attach(trees: Tree[], span: Span): Set<Node> {
  const owned = new Set<Node>(walk(trees).flatMap(({ live }) => live ?? []));
  for (const tree of walk(trees)) {
    const content = tree.children.flatMap(({ live }) => live ?? []);
    tree.swapped ||= content.length > 0 && !content.some((node) => dom(node).isConnected);
    tree.isEditor = false;
  }
  bind(trees, span.parent, listNodes(span), owned);
  return owned;
}

/** Protects the edited forms and the editors of a block. */
export interface Guard {
  /** Whether a node is or contains a part of one. */
  isPinned(node: Node | undefined): boolean;
  /** Returns whether the editor may stay. `hold` then protects it too. */
  keepEditor(editor: Editor): boolean;
  /** Returns the trees to show instead of the new ones, which are paired by now. */
  hold(): Tree[];
}

/** Changes `span` from `olds` to `news`. Returns the trees that it shows, bound for the next time. */
export function morph(
  span: Span,
  olds: Tree[],
  news: Tree[],
  changes: Changes,
  guard?: Guard,
): Tree[] {
  const update: Update = { ...changes, owned: attach(olds, span), restores: [] };
  pairTrees(olds, news);
  pairMoved(olds, news);
  for (const editor of findEditors(olds, news, listNodes(span), update.owned)) {
    const { old } = editor;
    old.isEditor = guard?.keepEditor(editor);
    // An editor that may not stay cannot become a row again, so it gets no successor.
    if (!old.isEditor) unlink(old, news);
  }
  if (guard) {
    // The user may be editing a row that the application has inserted itself.
    if (guard.isPinned(span.parent)) olds.push(...adopt(span, news, update));
    for (const { previous, children } of walk(news)) {
      if (previous?.live && guard.isPinned(previous.live) && !isIgnored(previous)) {
        previous.children.push(...adopt({ parent: previous.live }, children, update));
      }
    }
    news = guard.hold();
  }
  updateChildren(span, olds, news, update);
  // Removals come last, because a row can move out of an element that goes.
  const gone = new Set([...update.owned].filter((node) => !update.current.has(node)));
  for (const node of gone)
    if (!gone.has(dom(node).parentNode as Node)) dom(dom(node).parentNode)?.removeChild(node);
  for (const restore of update.restores) restore();
  for (const tree of walk(news)) tree.previous = undefined;
  return news;
}

function listNodes({ parent, start, end }: Span): ChildNode[] {
  return listSiblings(start ? dom(start).nextSibling : dom(parent).firstChild, end ?? null);
}

/** Sets `previous` in `news` and their descendants. */
function pairTrees(olds: Tree[], news: Tree[], item?: Tree): void {
  const pairs = pairElements(olds, news, { item });
  pairTexts(olds, news, pairs);
  for (const [next, old] of pairs) {
    if (!changesCode(old, next)) link(old, next, item);
  }
}

/** Trusted Types forbid such a change, but allow a new element. */
function changesCode(old: Tree, next: Tree): boolean {
  if (next.name === "script") return serialize(old) !== serialize(next);
  const isChanged = ([name, value]: [string, string]) =>
    /^(on[a-z]+|srcdoc)$/.test(name) && old.attributes.get(name) !== value;
  return [...next.attributes].some(isChanged) && !acceptsCode();
}

/** The first call causes one violation report if the page requires Trusted Types. */
function acceptsCode(): boolean {
  try {
    if (allowsCode) dom(dom(document).createElement("i")).setAttribute("onclick", "");
  } catch {
    allowsCode = false;
  }
  return allowsCode;
}
let allowsCode = true;

/** Pairs two trees, and then their descendants. `item` is the row that they are in. */
export function link(old: Tree, next: Tree, item?: Tree): void {
  next.previous = old;
  for (const child of next.children) child.inPanel = next.inPanel;
  if (next.children.length) pairTrees(old.children, next.children, isItem(next) ? next : item);
}

/** Takes `old` and its descendants out of their pairs, at any depth of `news`. */
export function unlink(old: Tree, news: Tree[]): void {
  const successors = walk(news).filter(({ previous }) => previous === old);
  for (const tree of walk(successors)) tree.previous = undefined;
}

/** Pairs rows that have moved to another list of the block. */
function pairMoved(olds: Tree[], news: Tree[]): void {
  const taken = new Set(walk(news).map(({ previous }) => previous));
  const describe = (tree: Tree) => {
    const key = getKey(tree);
    const isKnown = key || [...getClues(tree).values()].some(hasNumber);
    return isItem(tree) && isKnown ? [`${tree.name} ${key} ${getTitle(tree)}`] : [];
  };
  // The parts of a row that has gone must not turn up in another row.
  const listLoose = (trees: Tree[], isPaired: (tree: Tree) => unknown): Tree[] =>
    trees.flatMap((tree) => {
      const isLoose = !isPaired(tree) && (isItem(tree) || (tree.repeated && !holdsList(tree)));
      return isLoose ? tree : listLoose(tree.children, isPaired);
    });
  const holdsList = (tree: Tree) => walk([tree]).some(({ name }) => /^(ul|ol|tbody)$/.test(name));
  const before = groupBy(
    listLoose(olds, (tree) => taken.has(tree)),
    describe,
  );
  const after = groupBy(
    listLoose(news, (tree) => tree.previous),
    describe,
  );
  for (const [key, [next, ...others]] of after) {
    const [old, ...rivals] = before.get(key) ?? [];
    if (!old || !next || others.length || rivals.length || !getTitle(next)) continue;
    const { conflicts } = compareClues(getClues(old), getClues(next));
    const isSame = getKey(next)
      ? !conflicts.some(({ rank, renumbered }) => renumbered && rank !== "data")
      : pairElements([old], [next]).size > 0;
    if (isSame) link(old, next);
  }
}

function updateChildren(span: Span, olds: Tree[], news: Tree[], update: Update): void {
  const { parent } = span;
  const positions = new Map(olds.map((old, index) => [old, index]));
  adopt(span, news, update);
  const placed: Tree[] = [];
  const created = new Set<Tree>();
  for (const next of news) {
    const old = next.previous;
    if (old && isBound(old, parent) && !update.current.has(old.live) && !isOldIcon(old, next)) {
      if (old.name === "#text" && old.value !== next.value) dropRewrite(old, olds, span, update);
      next.live = old.live;
      updateNode(old, next, update);
    } else if (old && !old.reloaded && serialize(old) === serialize(next) && !isMarker(next)) {
      // A script has removed it, and the server has nothing new to say.
      for (const tree of walk([next])) {
        tree.live = tree.previous?.live;
        if (tree.live) update.current.add(tree.live);
      }
      continue;
    } else {
      if (old?.name === "#text") dropRewrite(old, olds, span, update);
      create(next);
      created.add(next);
    }
    update.current.add(next.live as Node);
    placed.push(next);
  }
  const paired = new Set(news.map(({ previous }) => previous));
  for (const old of olds) {
    if (paired.has(old)) continue;
    if (old.name === "#text") dropRewrite(old, olds, span, update);
    if (isIgnored(old) && isBound(old, parent) && !update.current.has(old.live)) {
      update.current.add(old.live);
      release(old, update);
      news.push(old); // so that it is found again if the server sends it again
    }
  }

  arrange(span, placed, findSettled(placed, positions), olds[0]?.live);
  for (const tree of created) {
    if (isTag(tree)) update.added.push(tree.live as Element);
    fill(tree, update);
  }
}

/** An <svg> that a script has drawn cannot take the changes to the element that it has replaced. */
function isOldIcon(old: Tree, next: Tree): boolean {
  const isDrawn = old.live instanceof SVGSVGElement && old.name !== "svg";
  return isDrawn && serialize(old) !== serialize(next);
}

/** Leaves the content of an element to scripts. Blocks in it are then updated on their own. */
function release({ children }: Tree, { owned }: Update): void {
  for (const tree of walk(children)) {
    owned.delete(tree.live as Node);
    tree.live = undefined;
  }
}

function updateNode(old: Tree, next: Tree, update: Update): void {
  const node = next.live as ChildNode;
  const sent = takeLastSent(old, next);
  if (!isElement(node)) {
    if (sent.value !== next.value || isMarker(next)) node.nodeValue = next.value;
    return;
  }
  if (isIgnored(old) || isIgnored(next)) {
    release(old, update);
    return;
  }
  const restoreInput = trackInput(node);
  if (restoreInput) update.restores.push(restoreInput);
  const changed = updateAttributes(node, sent, next);
  if (changed.some((name) => /hx-|^(href|action)$/.test(name))) update.retargeted.push(node);
  if (dom(node as HTMLElement).isContentEditable && holdsDraft(node, old)) release(old, update);
  else if (old.children.length || next.children.length) {
    // The server's first text replaces what a script wrote into the empty element.
    if (!readText(old) && !old.children.some(isTag) && readText(next)) {
      for (const child of [...dom(node).childNodes]) {
        if (child instanceof Text && !update.owned.has(child)) child.remove();
      }
    }
    updateChildren({ parent: getContent(node) }, old.children, next.children, update);
  }
}

function holdsDraft(element: Element, old: Tree): boolean {
  const describe = (trees: Tree[]) => trees.map(serialize).join("");
  return describe(readTrees(dom(element).childNodes)) !== describe(old.children);
}

/** If a script has rewritten a text, say to highlight a word, removes what it made of it. */
function dropRewrite(old: Tree, olds: Tree[], span: Span, { owned }: Update): void {
  const isPresent = isBound(old, span.parent);
  if (!readText(old) || (isPresent && dom(old.live).nodeValue === old.value)) return;
  const gap = listGap(old, olds, listNodes(span), owned);
  const text = gap.map((node) => dom(node).textContent).join("");
  if (!text.trim() || (isPresent && text !== old.value)) return;
  const holdsInput = (node: Node) => isElement(node) && dom(node).querySelector("input, textarea");
  for (const node of gap) if (node !== old.live && !holdsInput(node)) dom(node).remove();
}

/** Rows that the application has added with the id of another row, as from a loop's counter. */
export const namesakes = new WeakSet<Node>();

/**
 * Finds new elements that the application has put into the page itself, such as a row from a POST.
 * Gives each a `previous`, and returns those.
 */
function adopt(span: Span, news: Tree[], update: Update): Tree[] {
  const adopted: Tree[] = [];
  const missing = news.filter(({ previous }) => !previous || !isBound(previous, span.parent));
  if (!missing.length) return adopted;
  const isFree = (node: Node) => !update.owned.has(node) && !namesakes.has(node);
  const foreign = readLiveTrees(listNodes(span).filter(isFree));
  if (!foreign.length) return adopted;
  const pairs = pairElements(foreign, missing);
  const getContents = (tree: Tree) =>
    isTag(tree) && !readText(tree) ? [] : [tree.name + readText(tree)];
  const taken = new Set(pairs.values());
  const spare = groupBy(
    foreign.filter((copy) => !taken.has(copy)),
    getContents,
  );
  for (const next of missing) {
    let copy = pairs.get(next);
    if (!copy && next.name !== "#comment" && readText(next)) {
      const candidates = spare.get(getContents(next)[0] as string) ?? [];
      const index = candidates.findIndex(
        (candidate) =>
          getKey(candidate) === getKey(next) &&
          !compareClues(getClues(candidate), getClues(next)).conflicts.length,
      );
      if (index >= 0) [copy] = candidates.splice(index, 1);
    }
    if (!copy) continue;
    let old = copy;
    if (readText(copy) === readText(next)) {
      // It is this version, so its other differences are the work of scripts.
      [old] = readTrees([next.source]) as [Tree];
      old.live = copy.source;
      update.owned.add(copy.source);
      bind([old], span.parent, [], update.owned);
    }
    for (const tree of walk([next])) tree.previous = undefined;
    for (const { live } of walk([old])) if (live) update.owned.add(live);
    link(old, next);
    adopted.push(old);
  }
  return adopted;
}

/** Gives a tree new nodes. They come from a document without scripting, so no script runs. */
function create(tree: Tree): void {
  const build = (part: Tree): ChildNode => {
    part.live = dom(part.source).cloneNode(false) as ChildNode;
    for (const child of part.children) dom(getContent(part.live)).appendChild(build(child));
    return part.live;
  };
  build(tree);
}

/** Marks a new element as current, and swaps in the rows that have moved into it. */
function fill(tree: Tree, update: Update): void {
  for (const child of tree.children) {
    const old = child.previous;
    const copy = child.live as ChildNode;
    const { parentNode } = dom(copy);
    if (
      !tree.previous &&
      old?.live &&
      dom(old.live).isConnected &&
      parentNode &&
      !update.current.has(old.live)
    ) {
      move(parentNode, old.live, copy);
      dom(copy).remove();
      for (const part of walk(child.children)) part.live = undefined;
      child.live = old.live;
      updateNode(old, child, update);
    } else fill(child, update);
    update.current.add(child.live as Node);
  }
}

/** Returns as many trees as possible that are still in the same order. They need not move. */
function findSettled(trees: Tree[], positions: Map<Tree, number>): Set<Tree> {
  let kept = trees.flatMap((tree) => {
    const position = positions.get(tree.previous as Tree);
    return position === undefined || tree.live !== tree.previous?.live ? [] : { tree, position };
  });
  // The focused element is among them, because a move can disturb its selection.
  const focus = kept.findIndex(({ tree }) => contains(tree.live, dom(document).activeElement));
  const pivot = kept[focus]?.position;
  if (pivot !== undefined)
    kept = kept.filter((entry, index) => entry.position < pivot === index < focus);
  // The longest increasing subsequence. ends[n] ends the best one with n + 1 members.
  type Chain = { tree: Tree; position: number; rest?: Chain };
  const ends: Chain[] = [];
  for (const entry of kept) {
    let length = ends.length;
    while (length && (ends[length - 1] as Chain).position > entry.position) length--;
    ends[length] = { ...entry, rest: ends[length - 1] };
  }
  const settled = new Set<Tree>();
  for (let chain = ends.at(-1); chain; chain = chain.rest) settled.add(chain.tree);
  return settled;
}

/** Puts each tree that is not settled before the next one. A script's nodes stay where they are. */
function arrange(span: Span, trees: Tree[], settled: Set<Tree>, first?: Node): void {
  const { parent } = span;
  const findChild = (node?: Node | null): Node | undefined => {
    while (node && dom(node).parentNode !== parent) node = dom(node).parentNode;
    return node ?? undefined;
  };
  // What comes after the last settled tree goes directly behind it, ahead of a script's footer.
  const last = trees
    .map((tree) => settled.has(tree) && findChild(tree.live))
    .filter(Boolean)
    .at(-1);
  let cursor = last
    ? dom(last).nextSibling
    : (findChild(first) ?? listNodes(span)[0] ?? span.end ?? null);
  for (const tree of [...trees].reverse()) {
    const node = tree.live as ChildNode;
    if (!settled.has(tree) && node !== cursor) move(parent, node, cursor);
    cursor = findChild(node) ?? cursor;
  }
}

/** Inserts a node. One that is in the page keeps its focus and, in newer browsers, all state. */
export function move(
  parent: Node & { moveBefore?: ParentNode["moveBefore"] },
  node: Node,
  before: Node | null,
): void {
  const focused = dom(document).activeElement as HTMLElement | null;
  // A field inside an editor also counts as editable content.
  const isEditor = dom(focused)?.isContentEditable && !dom(focused)?.matches("input,textarea");
  const restoreCaret = isEditor && contains(node, focused) && trackCaret();
  if (dom(parent).moveBefore && dom(node).isConnected && dom(parent).isConnected)
    dom(parent).moveBefore?.(node, before);
  else dom(parent).insertBefore(node, before);
  if (focused !== dom(document).activeElement && contains(node, focused)) {
    dom(focused)?.focus({ preventScroll: true });
  }
  if (restoreCaret) restoreCaret();
}

/** A field keeps its own caret, but that of a rich text editor belongs to the document. */
function trackCaret(): () => void {
  const selection = getSelection() as Selection;
  const { anchorNode, anchorOffset, focusNode, focusOffset } = selection;
  return () => {
    try {
      selection.setBaseAndExtent(anchorNode as Node, anchorOffset, focusNode as Node, focusOffset);
    } catch {
      // There was no caret, or the editor has shortened its text when it lost the focus.
    }
  };
}
