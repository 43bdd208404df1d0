// A form's fields hide the form's members: with <input name="closest">, `form.closest` is that
// field. Named forms, images and frames hide the document's members in the same way.
// ../check-dom.js makes sure that each read from what can be a form or a document uses `dom`.

/** Returns a view for reading the node's own members. Do not store, compare or assign to it. */
export function dom<T extends EventTarget | null | undefined>(node: T): T {
  // Unlike `instanceof`, this also works without a DOM.
  const tag = (node as { [Symbol.toStringTag]?: string } | undefined)?.[Symbol.toStringTag];
  if (tag !== "HTMLFormElement" && tag !== "HTMLDocument") return node;
  return new Proxy(node as T & object, {
    get(_, key) {
      let value: unknown = (node as T & object)[key as keyof T];
      // Only an object can be an element or a list of elements that hides a member.
      if (typeof value === "object") value = Reflect.get(Object.getPrototypeOf(node), key, node);
      return typeof value === "function" ? value.bind(node) : value;
    },
  });
}
