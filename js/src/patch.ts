// The merge of {% live %} blocks, for HTML from anywhere else, such as a live query.
import { dom } from "./dom.js";
import type { Block } from "./merge/blocks.js";
import { watchEditors } from "./merge/edits.js";
import { Drafts, RELEASE_CHECK_MS } from "./merge/forms.js";
import { type Changes, morph } from "./merge/morph.js";
import { contains, readLiveTrees, readTrees, type Tree } from "./merge/tree.js";

interface Patched {
  /** What the element shows of the HTML that it was given. */
  trees: Tree[];
  /** Runs while changes wait for an edited form. */
  timer?: ReturnType<typeof setInterval>;
}

const patched = new WeakMap<Element, Patched>();
let started = false;

/**
 * Makes `html` the content of `element`, by applying its difference from the previous call's.
 * Focus, edited forms and the changes of other scripts stay. Returns the outermost new elements.
 *
 * Like `innerHTML`, it trusts the HTML, and takes a `TrustedHTML` too.
 */
export function patch(element: Element, html: string): Element[] {
  const isHtml = typeof html === "string" || Object(html)[Symbol.toStringTag] === "TrustedHTML";
  if (!(element instanceof Element) || !isHtml) {
    throw new TypeError("patch() needs an element and a string of HTML.");
  }
  if (!started) watchEditors();
  started = true;
  const last = patched.get(element);
  clearInterval(last?.timer);

  // An element of the same name, so that table rows and SVG are parsed as they would be in place.
  const page = dom(document).implementation.createHTMLDocument();
  const source = dom(page).createElementNS(dom(element).namespaceURI, dom(element).localName);
  dom(dom(page).body).appendChild(source).innerHTML = html;

  const olds = last?.trees ?? readLiveTrees([...dom(element).childNodes]);
  const news = readTrees(dom(source).childNodes);
  const forms = [...dom(document).querySelectorAll("form")].filter(
    (form) => contains(form, element) || contains(element, form),
  );
  const drafts = new Drafts(page, olds, forms);
  const changes: Changes = { added: [], retargeted: [], current: new Set() };
  const asBlock = (start: Node) => ({ start }) as Block;
  const state: Patched = {
    trees: morph({ parent: element }, olds, news, changes, {
      isPinned: (node) => drafts.isPinned(node),
      keepEditor: (editor) => drafts.keepEditor(editor, true),
      hold: () => drafts.hold(asBlock(element), asBlock(source), olds, news),
    }),
  };
  drafts.finish(changes.current);
  patched.set(element, state);
  if (drafts.staleBlocks.size) {
    state.timer = setInterval(() => {
      if (!dom(element).isConnected) clearInterval(state.timer);
      else if (drafts.canRelease()) patch(element, html);
    }, RELEASE_CHECK_MS);
  }
  return changes.added;
}
