// Rewrites a new response so that it leaves an edited form's controls as they are. The result
// becomes the baseline, so a later refresh finds the changes that were held back.
import { dom } from "../dom.js";
import type { Control } from "./edits.js";
import { describeControls, getKey } from "./identity.js";
import { getKind, isItem } from "./pairing.js";
import { CONTROL, isSameRecord, listRecords } from "./successors.js";
import { readText, type Tree, walk } from "./tree.js";

const PHRASE = /^(#text|a|b|span|strong)$/;
/** Attributes of a form, a fieldset or an ancestor that decide what is sent, and where. */
const SUBMISSION = /^(id|action|method|enctype|disabled|on.+|(data-)?hx-.+)$/;

export interface Draft {
  /** An editor can be any element. */
  form: Element;
  /** The form, its controls and their ancestors. */
  pinned: Set<unknown>;
  /** The same form in the newest response. */
  newest?: HTMLFormElement | null;
}

/**
 * Returns `newRoots`, which are paired with `oldRoots`, without their changes to the form's
 * controls or, with `isWhole`, to anything in it.
 */
export function holdForm(
  { form, pinned, newest }: Draft,
  oldRoots: Tree[],
  newRoots: Tree[],
  enclosesBlock: boolean,
  isWhole: boolean,
): Tree[] {
  /** The trees of either response that are or contain a part of the form. */
  const parts = new Set<Tree>();
  const isForm = (tree: Tree) => (tree.previous ?? tree).live === form;
  const hasForm = (tree: Tree): boolean =>
    parts.has(tree) && (isForm(tree) || tree.children.some(hasForm));

  function mark(tree: Tree, inside: boolean): void {
    const { name, attributes, children, source } = tree;
    for (const child of children) mark(child, inside || isForm(tree));
    const isOwned = attributes.has("form")
      ? attributes.get("form") === dom(form).getAttribute("id")
      : inside || (newest && (source as Control).form === newest);
    const isPart = (CONTROL.test(name) && isOwned) || pinned.has((tree.previous ?? tree).live);
    if (isPart || children.some((child) => parts.has(child))) parts.add(tree);
  }

  function holdTree(next: Tree): Tree {
    const old = next.previous;
    if (!old) return { ...next, children: holdChildren([], next.children) };
    if (isWhole && isForm(old)) return freeze(old);
    // Another record's text must not appear beside these controls.
    const isInside = isForm(old) || !hasForm(old);
    if (CONTROL.test(old.name) || (isInside && !isSameRecord(old, next))) return freeze(old);
    const attributes = new Map(next.attributes);
    for (const [name, value] of [...old.attributes, ...attributes]) {
      if (!SUBMISSION.test(name) || (/hx-headers/.test(name) && /csrf/i.test(value))) continue;
      if (old.attributes.has(name)) attributes.set(name, old.attributes.get(name) as string);
      else attributes.delete(name);
    }
    const children = holdChildren(old.children, next.children);
    return { ...next, name: old.name, attributes, children };
  }

  /** Puts `next` back into those of its old ancestors that the server has removed. */
  function keepWrappers(olds: Tree[], next: Tree): Tree {
    const old = olds.find(({ children }) => walk(children).includes(next.previous as Tree));
    if (!old || walk(newRoots).some(({ previous }) => previous === old)) return next;
    // Forms that share a wrapper leave it together, because each is held on its own.
    if (walk([old]).filter(({ name }) => name === "form").length > 1) return next;
    return { ...old, previous: old, children: [keepWrappers(old.children, next)] };
  }

  function holdChildren(olds: Tree[], news: Tree[]): Tree[] {
    const isCaption = findCaptions(olds, news, (tree) => parts.has(tree) && !hasForm(tree));
    // A form that the server still sends goes wherever the server puts it.
    const kept = olds.filter((old) => (hasForm(old) ? !isSent : parts.has(old) || isCaption(old)));
    const trees = news.flatMap((next) => {
      const old = next.previous as Tree;
      if (hasForm(next)) {
        // In a new <fieldset disabled>, the form would submit nothing.
        if (!old && next.attributes.has("disabled")) return holdChildren([], next.children);
        return keepWrappers(olds, holdTree(next));
      }
      if (!parts.has(next) && !parts.has(old)) return isCaption(next) ? [] : next;
      // Controls that are new, or come from another list, have to wait.
      return olds.includes(old) ? holdTree(next) : [];
    });
    return restore(kept, olds, trees);
  }

  for (const tree of [...oldRoots, ...newRoots]) mark(tree, enclosesBlock);
  const isSent = newRoots.some(hasForm);
  return holdChildren(oldRoots, newRoots);
}

/**
 * Rows without an element of their own have their captions before their fields:
 * `<b>Tea</b><input name="0-qty"> <b>Jam</b><input name="1-qty">`. If the fields have shifted, the
 * result recognizes those captions, which must wait with them.
 */
function findCaptions(olds: Tree[], news: Tree[], isPart: (tree: Tree) => boolean) {
  const kinds = new Set(["label."]);
  const [before, after] = [olds, news].map((trees) => {
    const fields = trees.map(
      (tree) =>
        isPart(tree) &&
        /(input|select|textarea)\[[^,]*,(?!hidden|submit)/.test(describeControls(tree)),
    );
    const first = fields.indexOf(true);
    const last = fields.lastIndexOf(true);
    trees.forEach((tree, index) => {
      const isCaption =
        index > first || (CONTROL.test(`${trees[first]?.name}`) && PHRASE.test(tree.name));
      if (isCaption && index < last && !isPart(tree) && readText(tree)) kinds.add(getKind(tree));
    });
    const own = trees.filter(isPart);
    return `${own.map(describeControls)} ${listRecords(own)}`;
  });
  return (tree: Tree) =>
    before !== after && kinds.has(getKind(tree)) && (isItem(tree) || !getKey(tree));
}

/** Returns `trees` with all of `kept`, which are some of `olds`, in their old order. */
function restore(kept: Tree[], olds: Tree[], trees: Tree[]): Tree[] {
  const ordered: Tree[] = [];
  let position = 0;
  for (const old of olds) {
    const index = trees.findIndex(({ previous }) => previous === old);
    if (index >= 0) position = index + 1;
    else if (kept.includes(old)) trees.splice(position++, 0, freeze(old));
    else if (trees[position] && !trees[position]?.previous) position++; // its replacement
    if (kept.includes(old)) ordered.push(trees[position - 1] as Tree);
  }
  const slots = new Set(ordered);
  return trees.map((tree) => (slots.has(tree) ? (ordered.shift() as Tree) : tree));
}

/** Returns a successor that changes nothing. */
export function freeze(old: Tree): Tree {
  return { ...old, previous: old, children: old.children.map(freeze) };
}
