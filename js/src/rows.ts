// Notices rows that the application has added to a block's list, as "Load more" does. No refresh
// updates them, and the list gets a hole when the server's rows shift.
import { getKey } from "./identity.js";
import { getKind, isItem } from "./pairing.js";
import { isIgnored, readTrees, type Tree, walk } from "./tree.js";
import { warnOnce } from "./warnings.js";

/** Equal for the rows of one loop, but not for a footer or a placeholder that a script adds. */
function describeRow(row: Tree): string {
  const keyPrefix = getKey(row).replace(/[=_-].*/, "");
  return `${getKind(row)} ${keyPrefix} ${(row.source as Element).firstElementChild?.localName}`;
}

const isRow = (tree: Tree) =>
  tree.name !== "option" && (isItem(tree) || (tree.repeated && tree.attributes.has("class")));

/** `trees` are those of a response that a block now shows in full. */
export function warnAboutForeignRows(trees: Tree[]): void {
  for (const siblings of [trees, ...walk(trees).map(({ children }) => children)]) {
    const rows = siblings.filter(isRow);
    const shown = rows[0]?.live?.parentElement;
    const sent = rows[0]?.source.parentElement;
    if (!shown || !sent || shown.childElementCount <= sent.childElementCount) continue;
    const looks = rows.map(describeRow);
    const countRows = ({ children }: Element) =>
      readTrees(children).filter((row) => !isIgnored(row) && looks.includes(describeRow(row)))
        .length;
    if (countRows(shown) > countRows(sent)) {
      warnOnce("Added rows do not update. Put the list's length into the address.", shown);
    }
  }
}
