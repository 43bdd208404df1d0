// A swap can turn a row into an editor, as in htmx's "click to edit". The server's changes to that
// row describe other elements, and would turn the Save button into another action. So forms.ts
// holds an editor as it holds a rejected form, and this module finds the editors.
//
// An editor is an element whose whole content was replaced, and which has named fields that neither
// the old nor the new response has. Without the first condition, an appended reply box would freeze
// its row. An editor needs no <form>, and often lacks the id or the tag of its row.
import { dom } from "../dom.js";
import { listGap } from "./binding.js";
import { getKey } from "./identity.js";
import { isItem } from "./pairing.js";
import { readTrees, type Tree, walk } from "./tree.js";

export interface Editor {
  /** The row as the server last sent it. Its `live` is the editor. */
  old: Tree;
  /** The server's versions of the row, none of which has all of the editor's fields. */
  versions: Tree[];
}

/** Matches the `hx-trigger` of an element that requests its content without the user. */
export const LOADS_ITSELF = /(^|,)\s*(load|revealed|intersect)\b/;

/** htmx also accepts each attribute with the prefix "data-". */
export function readHtmx({ attributes }: Tree, name: string): string {
  return attributes.get(name) ?? attributes.get(`data-${name}`) ?? "";
}

/** Omits digits, because rows can have their keys in these names. */
function listFieldNames(trees: Tree[]): string[] {
  return walk(trees).flatMap(({ name, attributes }) => {
    const isField =
      /^(input|select|textarea)$/.test(name) && !/hidden|submit/.test(`${attributes.get("type")}`);
    return (isField && attributes.get("name")?.replace(/\d/g, "")) || [];
  });
}

/** Whether `node` is in the page, and is or has a field that none of `versions` has. */
export function hasNewFields(node: Node | undefined, versions: Tree[]): boolean {
  const names = node && dom(node).isConnected ? listFieldNames(readTrees([node])) : [];
  const sent = names.length ? listFieldNames(versions) : [];
  return names.some((name) => !sent.includes(name));
}

/** Whether it is a list that a swap has sent again. One of its rows may be the editor. */
function isList(old: Tree): boolean {
  // A field's id can have a number too, as in "id_address1".
  const isShownRow = (row: Tree) =>
    isItem(row) && getKey(row) && !row.attributes.has("name") && dom(row.live)?.isConnected;
  return !isItem(old) && walk(old.children).some(isShownRow);
}

/**
 * Returns the outermost editors among `olds` and their descendants, and binds them. `news` are
 * paired with `olds`. `nodes` are the page's nodes at this level, and `owned` has the bound ones.
 */
export function findEditors(olds: Tree[], news: Tree[], nodes: Node[], owned: Set<Node>): Editor[] {
  const successors = new Map(news.map((next) => [next.previous, next]));
  // A swap may have brought a new row before this response did.
  const added = news.filter(({ previous }) => !previous);
  return olds.flatMap((old) => {
    const next = successors.get(old);
    const node = dom(old.live)?.isConnected ? old.live : undefined;
    // A lazy panel can load a form, although the user has opened nothing.
    const isLazy = LOADS_ITSELF.test(readHtmx(old, "hx-trigger"));
    if (old.swapped && !isLazy && !isList(old)) {
      const versions = [old, next ?? old, ...(node ? [] : added)];
      const candidates = node ? [node] : listGap(old, olds, nodes, owned);
      const editor = candidates.find((candidate) => hasNewFields(candidate, versions));
      if (editor) {
        old.live = editor;
        owned.add(editor);
        return { old, versions };
      }
    }
    if (!node || !old.children.length) return [];
    return findEditors(old.children, next?.children ?? [], [...dom(node).childNodes], owned);
  });
}
