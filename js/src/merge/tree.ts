// Copies of DOM nodes that record what the server sent, whatever scripts do to the page.

import { dom } from "../dom.js";

export interface Tree {
  /** The tag name, "#text" or "#comment". */
  name: string;
  /** The data of a text or a comment. */
  value: string;
  attributes: Map<string, string>;
  children: Tree[];
  /** The node that was copied. */
  source: ChildNode;
  /** The node that stands for it in the page, if one is known. */
  live?: ChildNode;
  /** The same node in the previous response. Set only during an update. */
  previous?: Tree;
  /** Whether it has had siblings of its kind. It remains a row when it is the last one left. */
  repeated?: boolean;
  /** Whether such a sibling has also had its structure, so that its parent is a list. */
  listed?: boolean;
  /** Whether it is a panel beside others, such as a card of a dashboard, or inside one. */
  inPanel?: boolean;
  /** Whether all of its content was replaced in the page since the server sent it. */
  swapped?: boolean;
  /** Whether it is a row of a list that htmx has loaded again. If it is missing, no script is why. */
  reloaded?: boolean;
  /** Whether it stands for an editor that is held. `attach` clears it, and each update decides. */
  isEditor?: boolean;
}

export function readTrees(nodes: Iterable<Node>, decode = (text: string) => text): Tree[] {
  const trees: Tree[] = [];
  for (const node of nodes) {
    const attributes = new Map<string, string>();
    let name = dom(node).nodeName;
    if (isElement(node)) {
      // Not through `dom`, because the build shortens every property named "attributes".
      for (const attribute of Reflect.get(Element.prototype, "attributes", node)) {
        attributes.set(decode(attribute.name), decode(attribute.value));
      }
      name = attributes.get(MASK_ATTRIBUTE) ?? decode(dom(node).localName);
      if (name === "script" && attributes.has("data-tidegate")) continue;
      attributes.delete(MASK_ATTRIBUTE);
      attributes.delete("nonce"); // differs in each response, and the browser hides it
    }
    // Only documents without scripting parse the content of <noscript>.
    const children = name === "noscript" ? [] : readTrees(dom(getContent(node)).childNodes, decode);
    const value = decode(dom(node).nodeValue ?? "");
    trees.push({ name, value, attributes, children, source: node as ChildNode });
  }
  return trees;
}

/** Copies nodes of the page, as if the server had sent them as they are now. */
export function readLiveTrees(nodes: Node[]): Tree[] {
  const trees = readTrees(nodes);
  for (const tree of walk(trees)) tree.live = tree.source;
  return trees;
}

const MASK = "\ufdd0"; // a noncharacter
export const MASK_ATTRIBUTE = "tidegate-tag";

/**
 * Parses `html` as the content of an element like `context`, in a document that runs and loads
 * nothing. The result is only for comparisons. Throws if the page's policy allows no parser.
 */
export function parseTrees(html: string, context: Element): Tree[] {
  const holder: Element & { setHTML?(html: string, options: object): void } = dom(
    dom(document).implementation.createHTMLDocument(),
  ).createElementNS(dom(context).namespaceURI, dom(context).localName);
  if (!dom(holder).setHTML) {
    holder.innerHTML = trustHtml(html);
    return readTrees(dom(holder).childNodes);
  }
  // setHTML needs no Trusted Types policy, but drops handlers and some elements, which can be all
  // that tells two rows apart. They get harmless names, which the copies translate back.
  const masked = html
    .replace(/\bon(?=[a-z]+\s*=)|javascript(?=:)|<\/?(use|object)\b/gi, `$&${MASK}`)
    .replace(/<(\/?)(script|iframe|embed)(?=[\s/>])/g, (_, slash, name) => {
      return `<${slash}${name === "embed" ? "wbr" : "style"} ${MASK_ATTRIBUTE}="${name}"`;
    });
  dom(holder).setHTML(masked, { sanitizer: { comments: true } });
  return readTrees(dom(holder).childNodes, (text) =>
    text.replaceAll(MASK, "").replace(/\w+ tidegate-tag="(\w+)"/g, "$1"),
  );
}

interface Policy {
  createHTML(html: string): string;
}
declare const window: { trustedTypes?: { createPolicy(name: string, rules: Policy): Policy } };
let policy: Policy | undefined;

/** Prepares the server's HTML for a parser. Throws if the page's Trusted Types forbid that. */
export function trustHtml(html: string): string {
  policy ??= window.trustedTypes?.createPolicy("tidegate", { createHTML: (text) => text });
  return policy?.createHTML(html) ?? html;
}

/** Returns the trees and their descendants in document order. */
export function walk(trees: Tree[], found: Tree[] = []): Tree[] {
  for (const tree of trees) {
    found.push(tree);
    walk(tree.children, found);
  }
  return found;
}

/** Caches a property of trees. What it reads must not change. */
export function memoize<T>(compute: (tree: Tree) => T): (tree: Tree) => T {
  const cache = new WeakMap<Tree, T>();
  return (tree) => {
    if (!cache.has(tree)) cache.set(tree, compute(tree));
    return cache.get(tree) as T;
  };
}

/** Matches the names of the fields that hold a CSRF token. */
export const TOKEN_FIELD = /[cx]srf/i;

/** Equal for trees with the same HTML, except for CSRF tokens and the signatures in markers. */
export const serialize: (tree: Tree) => string = memoize((tree) => {
  if (tree.name === "#text") return tree.value;
  if (tree.name === "#comment") return `<!${isMarker(tree) ? describeMarker(tree) : tree.value}>`;
  const isToken = TOKEN_FIELD.test(tree.attributes.get("name") ?? "");
  const attributes = [...tree.attributes]
    .filter(([name]) => !(isToken && name === "value") && !/csrf/i.test(name))
    .map(([name, value]) => [name, unmaskTokens(value)]);
  return `<${tree.name}${JSON.stringify(attributes)}${tree.children.map(serialize).join("")}>`;
});

const TOKEN_CHARACTERS = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";

/** Django masks its CSRF token anew in each response. Other keys of that length stay distinct. */
export function unmaskTokens(text: string): string {
  const unnamed = text.replace(/(csrf\w*["']?\s*[:=]\s*["']?)\w+/gi, "$1");
  return unnamed.replace(/\b([a-z\d]{32})([a-z\d]{32})\b/gi, (_, mask: string, cipher: string) =>
    cipher.replace(/./g, (character, at) => {
      const shift = TOKEN_CHARACTERS.indexOf(character) - TOKEN_CHARACTERS.indexOf(mask.charAt(at));
      return TOKEN_CHARACTERS.at(shift) as string;
    }),
  );
}

export const readText: (tree: Tree) => string = memoize((tree) =>
  tree.name === "#text" ? tree.value.trim() : tree.children.map(readText).join(""),
);

/** Whether it is one of the comments around a nested block. */
export function isMarker({ name, value }: Tree): boolean {
  return name === "#comment" && /^\/?tidegate\b/.test(value);
}

function describeMarker({ value }: Tree): string {
  return value.split(" ", value.startsWith("tidegate ") ? 3 : 1).join(" ");
}

const IGNORING = ["data-tidegate-ignore", "data-turbo-permanent"];
/** Selects the elements that refreshes leave alone. */
export const IGNORED = `[${IGNORING.join("],[")}]`;

export function isIgnored({ attributes, live, isEditor }: Tree): boolean {
  const has = (name: string) =>
    attributes.has(name) || (live && isElement(live) && dom(live).hasAttribute(name));
  return isEditor || IGNORING.some(has);
}

export function isTag({ name }: Tree): boolean {
  return name[0] !== "#";
}

export function isElement(node: Node): node is Element {
  return dom(node).nodeType === Node.ELEMENT_NODE;
}

/** Returns the node that holds the children of `node`. */
export function getContent(node: Node): Node {
  return node instanceof HTMLTemplateElement ? node.content : node;
}

/** Returns `first` and its following siblings, up to but excluding `end`. */
export function listSiblings(first: Node | null, end: Node | null): ChildNode[] {
  const nodes: ChildNode[] = [];
  for (let node = first; node && node !== end; node = dom(node).nextSibling) {
    nodes.push(node as ChildNode);
  }
  return nodes;
}

/** Returns a node and its ancestors, from the inside out. */
export function listAncestors(node: Node | null): Node[] {
  return node ? [node, ...listAncestors(dom(node).parentNode)] : [];
}

export function contains(parent: Node | undefined, node: Node | null): boolean {
  return !!parent && dom(parent).contains(node);
}

/** Groups items under each of their keys, in order. */
export function groupBy<T>(
  items: T[],
  getKeys: (item: T) => string | Iterable<string>,
): Map<string, T[]> {
  const groups = new Map<string, T[]>();
  for (const item of items) {
    const keys = getKeys(item);
    for (const key of typeof keys === "string" ? [keys] : new Set(keys)) {
      if (!groups.get(key)?.push(item)) groups.set(key, [item]);
    }
  }
  return groups;
}
