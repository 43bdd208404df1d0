// Finds the nodes of the page that stand for the server's, after scripts may have changed,
// added, wrapped, cloned or removed some.
import { dom } from "../dom.js";
import { compareClues, getClues, getKey, getType, outweighs } from "./identity.js";
import { loadedTrees } from "./loaded.js";
import { isItem, pairElements } from "./pairing.js";
import {
  getContent,
  groupBy,
  isElement,
  isIgnored,
  isTag,
  memoize,
  readText,
  readTrees,
  serialize,
  type Tree,
  walk,
} from "./tree.js";

/** Whether the tree's node is still in the page, or in a template. */
export function isBound(tree: Tree, parent: Node): tree is Tree & { live: ChildNode } {
  return !!tree.live && (dom(tree.live).isConnected || dom(tree.live).parentNode === parent);
}

/**
 * Binds the trees that have no node to some of `nodes`, the children of `parent`, and goes on with
 * their descendants. `owned` holds the nodes that are bound already, and receives the others.
 */
export function bind(trees: Tree[], parent: Node, nodes: Node[], owned: Set<Node>): void {
  const unbound = trees.filter((tree) => !isBound(tree, parent));
  if (unbound.length) {
    const free = nodes.filter((node) => !owned.has(node));
    const assign = (tree: Tree, node: ChildNode) => {
      for (const part of walk(tree.children))
        if (!dom(part.live)?.isConnected) part.live = undefined;
      owned.add(node);
      tree.live = node;
    };
    const tags = unbound.filter(isTag);
    if (tags.length) bindElements(tags, free.filter(isElement), owned, assign);
    bindTexts(trees, parent, nodes, owned);
    // Icon libraries put an <svg> in the place of an empty element. Other replacements do not stand
    // for the element: the rows of "Load more" also take the place of one.
    for (const tree of tags) {
      if (isBound(tree, parent) || readText(tree) || tree.children.some(isTag)) continue;
      const icon = listGap(tree, trees, nodes, owned).find((node) => node instanceof SVGSVGElement);
      if (icon) assign(tree, icon);
    }
  }
  for (const tree of trees) {
    if (!tree.children.length || !isBound(tree, parent) || isIgnored(tree)) continue;
    const content = getContent(tree.live);
    bind(tree.children, content, [...dom(content).childNodes], owned);
  }
}

/** Returns those of `nodes` that are where `tree` belongs among `trees`, and stand for no other. */
export function listGap(tree: Tree, trees: Tree[], nodes: Node[], owned: Set<Node>): ChildNode[] {
  const parent = dom(nodes[0])?.parentNode;
  const earlier = trees.slice(0, trees.indexOf(tree));
  const previous = earlier.filter(({ live }) => dom(live)?.parentNode === parent).at(-1);
  const rest = nodes.slice(nodes.indexOf(previous?.live as Node) + 1) as ChildNode[];
  const end = rest.findIndex((node) => owned.has(node) && node !== tree.live);
  return end < 0 ? rest : rest.slice(0, end);
}

function bindElements(
  trees: Tree[],
  elements: Element[],
  owned: Set<Node>,
  assign: (tree: Tree, node: ChildNode) => void,
): void {
  const left = new Set(trees);
  const copies = readTrees(elements);
  function take(tree: Tree, copy: Tree | undefined): void {
    if (!copy || owned.has(copy.source) || !left.delete(tree)) return;
    assign(tree, copy.source);
  }

  const equals = groupBy(copies, serialize);
  for (const [html, group] of groupBy(trees, serialize)) {
    // If a script has changed one of several equal elements, their order decides below.
    const found = equals.get(html) ?? [];
    if (found.length >= group.length) group.forEach((tree, index) => void take(tree, found[index]));
  }
  const listFree = (all: Tree[]) => all.filter((copy) => isTag(copy) && !owned.has(copy.source));
  if (left.size) {
    for (const [copy, tree] of pairElements([...left], listFree(copies))) take(tree, copy);
  }
  // The best pairs go first, so that the neighbour of a removed element keeps its own.
  for (const isWrapped of [false, true]) {
    if (!left.size) return;
    const free = isWrapped ? listFree(walk(listFree(copies))) : listFree(copies);
    const candidates = groupBy(free, ({ name }) => name);
    const findOwners = indexTexts([...left]);
    const rated = [...left].flatMap((tree) =>
      (candidates.get(tree.name) ?? [])
        .map((copy) => ({ tree, copy, score: rate(tree, copy) }))
        .filter(({ score }) => score >= (isWrapped ? 2 : 0)),
    );
    // Rows without keys can look more like each other than like what scripts have made of them.
    for (const pair of rated) if (findOwners(pair.copy).has(pair.tree)) pair.score++;
    for (const { tree, copy } of rated.sort((a, b) => b.score - a.score)) take(tree, copy);
  }
  // Modals and menus are often moved to the end of the body.
  for (const tree of left) {
    const moved = dom(document).getElementById(tree.attributes.get("id") ?? "");
    const [copy] = moved && !owned.has(moved) ? readTrees([moved]) : [];
    if (copy?.name === tree.name && rate(tree, copy) >= 2) take(tree, copy);
  }
}

/** Returns a function that finds the trees that alone have one of an element's texts. */
function indexTexts(trees: Tree[]): (copy: Tree) => Set<Tree> {
  const listTexts = (tree: Tree) =>
    walk([tree]).flatMap((part) => (!isTag(part) && readText(part)) || []);
  const owners = groupBy(trees, listTexts);
  return memoize((copy) => {
    const groups = listTexts(copy).map((text) => owners.get(text) ?? []);
    return new Set(groups.filter(({ length }) => length === 1).flat());
  });
}

/** Rates how likely `copy` is `tree` as scripts have left it. Below 0, it is something else. */
function rate(tree: Tree, copy: Tree): number {
  if (getKey(tree) && getType(tree) !== getType(copy)) return -1;
  const text = readText(tree);
  const liveText = readText(copy);
  const hasText = liveText.includes(text);
  const { shared, conflicts } = compareClues(getClues(tree), getClues(copy));
  const doubts = conflicts.filter(({ rank }) => rank !== "data");
  if (isItem(tree) && !getKey(tree) && !outweighs({ shared, conflicts: doubts }, hasText))
    return -1;
  let [kept, lost] = [0, 0];
  for (const [name, value] of tree.attributes) {
    const split = (text?: string) => (name === "class" ? (text?.match(/\S+/g) ?? []) : [text]);
    const parts = split(copy.attributes.get(name));
    for (const part of split(value)) parts.includes(part) ? kept++ : lost++;
  }
  const outline = ({ children }: Tree) => `${children.filter(isTag).map(({ name }) => name)}`;
  const hasOutline = outline(copy).includes(outline(tree));
  const added = Math.max(0, copy.attributes.size - tree.attributes.size);
  // Once a script has removed a node, only a clear likeness shows that another has its place.
  const isPart = !isItem(tree) && ((kept && !lost) || loadedTrees.has(copy.source));
  const isAlike = getKey(tree) || shared.length || (text && hasText) || isPart;
  if (tree.live && !isAlike && (lost || added || isItem(tree))) return -1;
  return (
    (kept + 1) / (kept + lost + 1) +
    (text === liveText ? 1 : hasText ? 0.8 : 0) +
    (hasOutline ? 0.5 : 0) +
    shared.length / (getClues(tree).size + 1) +
    0.1 / (added + 1)
  );
}

/** A text or a comment is sought between the nodes of its neighbours. */
function bindTexts(trees: Tree[], parent: Node, nodes: Node[], owned: Set<Node>): void {
  const positions = new Map(nodes.map((node, index) => [node, index]));
  for (const exact of [true, false]) {
    let start = 0;
    for (const tree of trees) {
      if (!isTag(tree) && !isBound(tree, parent)) {
        for (let index = start; nodes[index] && !owned.has(nodes[index] as Node); index++) {
          const node = nodes[index] as ChildNode;
          if (dom(node).nodeName !== tree.name) continue;
          const [copy] = readTrees([node]) as [Tree];
          const isEdited = !exact && tree.name === "#text" && !readText(tree) === !readText(copy);
          if (!isEdited && serialize(copy) !== serialize(tree)) continue;
          owned.add(node);
          tree.live = node;
          break;
        }
      }
      start = (positions.get(tree.live as Node) ?? start - 1) + 1;
    }
  }
}
