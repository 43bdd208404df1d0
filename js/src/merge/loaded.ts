// Records what a swap has brought, so that the next update can correct it.
import { dom } from "../dom.js";
import { isElement, type Tree } from "./tree.js";

/** The nodes that a swap has brought, as it brought them. Each node's next update removes it. */
export const loadedTrees = new WeakMap<Node, Tree>();
/** Fields that may show a rejected draft. */
const TYPED = "textarea,select,input:not([type=hidden],[type=checkbox],[type=radio],[type=submit])";
/** Alpine may have applied these before we see a swap. */
const BINDING = /^(:|x-(bind|text|show))/;
/** htmx adds its own attributes, and copies the style that scripts gave to the replaced element. */
const COPIED = /^style|htmx/;
/**
 * The characters that a response may spell in another way. The range has `,-./:`, which format
 * numbers and dates such as "3/5". But the slash in `<input checked/>` ends a word.
 */
const ESCAPED = /[^\w,-:]|\/>/;

/**
 * A swap's response can be older or newer than the baseline. So the next update corrects the texts
 * and attributes of `trees`, even if the server's have not changed since the last refresh.
 *
 * Listeners such as `htmx.onLoad` may have run by now. A node with content that the `response`
 * lacks is theirs, and is left alone. So is a class that it lacks.
 */
export function noteLoaded(trees: Tree[], response?: string): void {
  // The parser turns names into lower case. The last space adds the empty word.
  const words = new Set(`${response} ${response?.toLowerCase()} `.split(ESCAPED));
  const isSent = (text: string) =>
    !response || text.split(ESCAPED).every((word) => words.has(word));
  const note = (tree: Tree): void => {
    const { source, attributes, children } = tree;
    if (isElement(source) && dom(source).matches(TYPED)) return;
    const classes = attributes.get("class");
    if (classes) attributes.set("class", classes.split(" ").filter(isSent).join(" "));
    const texts = [tree.value, ...[...attributes].filter(([name]) => !COPIED.test(name)).flat()];
    const isBound = [...attributes.keys()].some((name) => BINDING.test(name));
    if (!isBound && texts.every(isSent)) loadedTrees.set(source, tree);
    children.forEach(note);
  };
  trees.forEach(note);
}

/** Returns what the server last sent for the node of `old`, in the page or in a swap. */
export function takeLastSent(old: Tree, next: Tree): Tree {
  const node = next.live as Node;
  const loaded = loadedTrees.get(node);
  // A node that a form holds back is its own successor. An icon's <svg> stands for another element.
  if (old.source === next.source || loaded?.name !== old.name) return old;
  loadedTrees.delete(node);
  // A script may have rewritten any text.
  if (!isElement(node)) return loaded.value === dom(node).nodeValue ? loaded : old;
  const isSent = ([name]: [string, string]) => old.attributes.has(name) || !COPIED.test(name);
  return { ...loaded, attributes: new Map([...loaded.attributes].filter(isSent)) };
}
