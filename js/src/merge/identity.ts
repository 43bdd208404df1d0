// What tells one row from another: its key, or else its clues, which are the links, form values
// and data attributes in it.
import { isTag, memoize, readText, type Tree, unmaskTokens } from "./tree.js";

export interface Clue {
  /** An action is what a control sends or a key names. Other data can change with the row. */
  rank: "action" | "link" | "data";
  /** Where the value stands, such as "button remove". Two values in one slot conflict. */
  slot: string;
  value: string;
}
export type Clues = Map<string, Clue>;

const ACTION =
  /^(form|(form)?action|(data-)?hx-(get|post|put|patch|delete|vals)|(on|@|x-on:|hx-on).+|data-(.+-)?(id|pk|key|uuid|slug|code))$/;
/** Names of fields, parameters and data attributes that describe a state, a place or a response. */
const VOLATILE =
  /csrf|(^|[-_])(token|nonce|signature|sig|expires|timestamp|version|revision|rev|etag|v|next|return_url|page|index|position|rank|status|state|count|total|(total|initial)_forms|updated|modified|time|progress|toggle)(_at|-at)?$/i;

/** Returns the id, or an attribute that serves as one, or "". */
export function getKey({ attributes }: Tree): string {
  const name = ["id", "data-id", "data-pk", "data-key", "data-uuid"].find((candidate) =>
    attributes.get(candidate),
  );
  return name ? `${name}=${attributes.get(name)}` : "";
}

/** Elements that differ in this are never paired. */
export const getType = memoize((tree) => {
  const { name, attributes } = tree;
  const names = ["name", "type"];
  if (name === "option") return `option ${attributes.get("value") ?? readText(tree)}`;
  if (/^(checkbox|radio)$/.test(attributes.get("type") ?? "")) {
    names.push("value");
  }
  const key = getKey(tree);
  return JSON.stringify([name, key || names.map((attribute) => attributes.get(attribute))]);
});

export const listOwnClues = memoize(({ name, value, attributes }): Clue[] => {
  if (name === "#comment" && value.startsWith("tidegate ")) {
    const [, tag = "", channel = ""] = value.split(" ");
    return [{ rank: "action", slot: tag, value: channel }];
  }
  const clues: Clue[] = [];
  for (const [attribute, text] of attributes) {
    let slot = attribute;
    let rank: Clue["rank"] = "data";
    if (attribute === "value" && name !== "option") {
      // Django's formsets number their fields by position.
      slot = (attributes.get("name") ?? "").replace(/\d+/g, "");
      const isFixed = /^(hidden|checkbox|radio|submit)$/.test(attributes.get("type") ?? "");
      if (isFixed || name === "button") rank = "action";
    } else if (ACTION.test(attribute)) rank = "action";
    else if (attribute === "href" && name === "a") rank = "link";
    else if (attribute === "name" && name === "button" && /\d/.test(text)) rank = "action";
    else if (!/^(data-|(id|src|x-data)$)/.test(attribute)) continue;
    else if (attribute !== "src" && /^(\/|https?:)/.test(text)) rank = "link";
    // A control that the user picks names its row, whatever the field is called.
    const isPicked =
      attribute === "value" && rank === "action" && attributes.get("type") !== "hidden";
    const value = unmaskTokens(text).replace(/[?&]([\w-]+)=[^&#]*/g, (all, key) =>
      VOLATILE.test(key) ? "" : all,
    );
    if (value && value !== "#" && (isPicked || !VOLATILE.test(slot))) {
      clues.push({ rank, slot: `${name} ${slot}`, value });
    }
  }
  return clues;
});

export function indexClues(clues: Clue[]): Clues {
  return new Map(clues.map((clue) => [`${clue.slot}=${clue.value}`, clue]));
}

export const getClues: (tree: Tree) => Clues = memoize((tree) =>
  indexClues([
    ...listOwnClues(tree),
    ...tree.children.flatMap((child) => [...getClues(child).values()]),
  ]),
);

/** Returns the first text that is not just a number or a sign, or part of a control. */
export const getTitle: (tree: Tree) => string = memoize((tree) => {
  if (tree.name === "#text") return /\p{L}/u.test(tree.value) ? tree.value.trim() : "";
  return /^(button|select|textarea)$/.test(tree.name)
    ? ""
    : (tree.children.map(getTitle).find(Boolean) ?? "");
});

/** Lists the links and form controls in an element, without their values. */
export const describeControls: (tree: Tree) => string = memoize((tree) => {
  const isControl =
    /^(a|button|input|select|textarea)$/.test(tree.name) || tree.attributes.has("contenteditable");
  const own = isControl
    ? `${tree.name}[${["name", "type"].map((name) => tree.attributes.get(name))}]`
    : "";
  return own + tree.children.filter(isTag).map(describeControls).join("");
});

export interface Comparison {
  /** Clues that both sides have. */
  shared: Clue[];
  /**
   * Clues that were replaced. `renumbered` ones differ only in a number, as primary keys do.
   * `reworded` ones agree on their numbers, as /rows/3/done and /rows/3/undo do.
   */
  conflicts: (Clue & { renumbered: boolean; reworded: boolean })[];
}

/** Words with a digit in them: numbers, UUIDs and hashes. */
const NUMBER = /[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}|[a-z\d]*\d[a-z\d]*/gi;

export function getPattern({ slot, value }: Clue): string {
  return `${slot} ${value.replace(NUMBER, "0")}`;
}

export function hasNumber({ value }: Clue): boolean {
  return /\d/.test(value);
}

/** Compares clues. A clue that is in `allOld` and `allNew` has only moved, so it is no conflict. */
export function compareClues(old: Clues, next: Clues, allOld = old, allNew = next): Comparison {
  const { shared, conflicts }: Comparison = { shared: [], conflicts: [] };
  const gainedSlots = new Set<string>();
  const gainedPatterns = new Set<string>();
  const gainedNumbers = new Set<string>();
  const getNumbers = ({ slot, value }: Clue) => `${slot} ${value.match(NUMBER)}`;
  for (const [key, clue] of next) {
    if (allOld.has(key)) continue;
    gainedSlots.add(clue.slot);
    gainedPatterns.add(getPattern(clue));
    gainedNumbers.add(getNumbers(clue));
  }
  for (const [key, clue] of old) {
    if (allNew.has(key)) shared.push(clue);
    else if (gainedSlots.has(clue.slot)) {
      const renumbered = gainedPatterns.has(getPattern(clue));
      const reworded = !renumbered && hasNumber(clue) && gainedNumbers.has(getNumbers(clue));
      conflicts.push({ ...clue, renumbered, reworded });
      if (reworded) shared.push({ ...clue, rank: "data" });
    }
  }
  return { shared, conflicts };
}

/** Whether a value can be a primary key, alone or behind a prefix. A date or a timestamp cannot. */
function isKeyLike({ slot, value }: Clue): boolean {
  return !slot.endsWith(" src") && !/\s|^\d{4}-\d\d-|^1\d{9}(\d{3})?$|^\d+[.:]\d/.test(value);
}

/** Whether the clues that two elements share outweigh those in which they conflict. */
export function outweighs({ shared, conflicts }: Comparison, sameTitle: boolean): boolean {
  const numbered = shared.filter(hasNumber);
  const actions = numbered.filter(({ rank }) => rank === "action").length;
  // Two rows can share a link and a title, such as their author's, so those cannot overrule a key.
  return conflicts.every((clue) => {
    const { rank, renumbered, reworded } = clue;
    if (rank === "data") {
      if (renumbered) return actions > 0 || (sameTitle && !isKeyLike(clue));
      return sameTitle || numbered.length > 0;
    }
    if (rank === "link") return actions > 1 || (sameTitle && actions > 0);
    return reworded ? sameTitle || actions > 1 : sameTitle && actions > 0 && !hasNumber(clue);
  });
}
