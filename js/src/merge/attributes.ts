// Writes the attributes that the server has changed, and leaves the others as scripts set them.
import { dom } from "../dom.js";
import type { Tree } from "./tree.js";

/** Returns the names of the attributes that changed. */
export function updateAttributes(element: Element, old: Tree, next: Tree): string[] {
  const names = [...new Set([...old.attributes.keys(), ...next.attributes.keys()])].filter(
    (name) => old.attributes.get(name) !== next.attributes.get(name),
  );
  for (const name of names) {
    const before = old.attributes.get(name);
    const after = next.attributes.get(name);
    const current = dom(element).getAttribute(name) ?? undefined;
    if (name === "class" && current !== before) updateClasses(element, before, after);
    else if (name === "style") updateStyle(element as HTMLElement, before, after);
    else if (after === undefined) dom(element).removeAttribute(name);
    else if (current !== after) {
      // Unlike setAttribute, this accepts names such as @click.
      const attribute = dom(next.source as Element).getAttributeNode(name) as Attr;
      dom(element).setAttributeNode(attribute.cloneNode() as Attr);
    }
  }
  return names;
}

function updateClasses(element: Element, before = "", after = ""): void {
  const { classList } = dom(element);
  const old: string[] = before.match(/\S+/g) ?? [];
  const next: string[] = after.match(/\S+/g) ?? [];
  for (const name of old ?? []) if (!next?.includes(name)) classList.remove(name);
  for (const name of next ?? []) if (!old?.includes(name)) classList.add(name);
}

function updateStyle(element: HTMLElement, before = "", after = ""): void {
  const parse = (text: string) => {
    const { style } = dom(document).createElement("div");
    style.cssText = text;
    return style;
  };
  const old = parse(before);
  const next = parse(after);
  if (dom(element).style.cssText === old.cssText) dom(element).style.cssText = after;
  for (const name of new Set([...old, ...next])) {
    const value = next.getPropertyValue(name);
    const priority = next.getPropertyPriority(name);
    if (value !== old.getPropertyValue(name) || priority !== old.getPropertyPriority(name)) {
      dom(element).style.setProperty(name, value, priority);
    }
  }
  if (!dom(element).getAttribute("style")) dom(element).removeAttribute("style");
}

/**
 * Call it before a form control is updated, and call the result afterwards. Unsaved input stays.
 * A control without any shows the server's new value, which browsers stop doing once it is used.
 */
export function trackInput(element: Element): (() => void) | undefined {
  if (element instanceof HTMLSelectElement) {
    const listDefaults = () => {
      const marked = [...element.options].filter((option) => option.defaultSelected);
      const first = [...element.options].filter((option) => !option.disabled).slice(0, 1);
      return element.multiple ? marked : marked.length ? marked.slice(-1) : first;
    };
    const chosen = [...element.selectedOptions];
    const defaults = listDefaults();
    const isDraft =
      `${chosen.map(({ index }) => index)}` !== `${defaults.map(({ index }) => index)}`;
    return () => {
      const stays = isDraft && chosen.every((option) => element.contains(option));
      const wanted = stays ? chosen : listDefaults();
      for (const option of element.options) {
        if (option.selected !== wanted.includes(option)) option.selected = !option.selected;
      }
    };
  }
  if (element instanceof HTMLInputElement && /^(checkbox|radio)$/.test(element.type)) {
    const { defaultChecked } = element;
    return () => {
      // Firefox takes even a needless assignment for the user's input. After a reload it restores
      // such input by position, and so in another row if the list has changed.
      const isStale = element.checked === defaultChecked;
      if (isStale && element.defaultChecked !== defaultChecked) element.checked = !defaultChecked;
    };
  }
  if (element instanceof HTMLInputElement || element instanceof HTMLTextAreaElement) {
    const { value, defaultValue } = element;
    return () => {
      const isStale = value === defaultValue && element.value !== element.defaultValue;
      if (isStale && element.defaultValue !== defaultValue) element.value = element.defaultValue;
    };
  }
}
