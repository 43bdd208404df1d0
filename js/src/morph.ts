// Updates DOM nodes in place. Form controls need no special care: changing their attributes does
// not affect what the user has typed or selected.

const LANDMARKS = "[id], a, form, input, select, textarea, button";

/** Makes the children of `parent` from `first` up to `end` equal to `nodes`, which it consumes. */
export function morph(parent: Node, first: Node | null, end: Node | null, nodes: Node[]): void {
  const old = listSiblings(first, end).filter(isElement);
  const matches = match(old, nodes.filter(isElement));
  const kept = new Set<Node>(matches.values());
  let cursor = first;
  function skipUnmatched(): void {
    while (cursor && cursor !== end && !kept.has(cursor)) {
      const next = cursor.nextSibling;
      parent.removeChild(cursor);
      cursor = next;
    }
  }

  for (const node of nodes) {
    const existing = matches.get(node);
    if (existing) {
      skipUnmatched();
      // Moving an element would blur it, so its siblings move instead.
      if (existing === cursor || existing.contains(document.activeElement)) {
        for (const skipped of listSiblings(cursor, existing)) {
          if (!kept.has(skipped)) parent.removeChild(skipped);
        }
        cursor = existing.nextSibling;
      } else parent.insertBefore(existing, cursor);
      update(existing, node as Element);
    } else if (cursor && cursor !== end && !isElement(node) && cursor.nodeType === node.nodeType) {
      if (cursor.nodeValue !== node.nodeValue) cursor.nodeValue = node.nodeValue;
      cursor = cursor.nextSibling;
    } else parent.insertBefore(node, cursor);
  }
  skipUnmatched();
}

/** Returns `first` and its following siblings, up to but excluding `end`. */
export function listSiblings(first: Node | null, end: Node | null): Node[] {
  const nodes = [];
  for (let node = first; node && node !== end; node = node.nextSibling) nodes.push(node);
  return nodes;
}

function update(element: Element, target: Element): void {
  const isUsers = (name: string) =>
    name === "nonce" || (name === "open" && element.matches("details, dialog"));
  for (const name of element.getAttributeNames()) {
    if (!target.hasAttribute(name) && !isUsers(name)) element.removeAttribute(name);
  }
  for (const attribute of target.attributes) {
    if (element.getAttribute(attribute.name) !== attribute.value && !isUsers(attribute.name)) {
      element.setAttributeNode(attribute.cloneNode() as Attr);
    }
  }
  if (element.matches("script, noscript, [contenteditable]:focus")) return;
  const contentOf = (one: Element) => (one instanceof HTMLTemplateElement ? one.content : one);
  const parent = contentOf(element);
  morph(parent, parent.firstChild, null, [...contentOf(target).childNodes]);
}

/** Pairs new elements with old ones, best matches first, so that input stays in its row. */
function match(old: Element[], targets: Element[]): Map<Node, Element> {
  const matches = new Map<Node, Element>();
  const unused = new Set(old);
  for (const keyOf of [(one: Element) => outline(one) + one.textContent, outline, identify]) {
    const candidates = new Map<string, Element[]>();
    for (const element of [...unused].reverse()) {
      const key = keyOf(element);
      if (!candidates.get(key)?.push(element)) candidates.set(key, [element]);
    }
    for (const target of targets) {
      const found = !matches.has(target) && candidates.get(keyOf(target))?.pop();
      if (found && unused.delete(found)) matches.set(target, found);
    }
  }
  return matches;
}

/** Elements that differ in this are never paired. */
function identify(element: Element): string {
  const names = element.hasAttribute("id") ? ["id"] : ["name", "type", "action"];
  if (element.matches("option, [type=checkbox], [type=radio]")) names.push("value");
  return JSON.stringify([element.tagName, ...names.map((name) => element.getAttribute(name))]);
}

/** Tells rows without an id apart by their links and forms. */
function outline(element: Element): string {
  const describe = (one: Element) =>
    identify(one) +
    (one.matches("button, [type=hidden]:not([name=csrfmiddlewaretoken])")
      ? one.getAttribute("value")
      : one.getAttribute("href"));
  return [element, ...element.querySelectorAll(LANDMARKS)].map(describe).join();
}

function isElement(node: Node): node is Element {
  return node.nodeType === Node.ELEMENT_NODE;
}
