// Fails if the source reads a member of what can be a form or a document without `dom`.
// src/dom.ts says why. The check trusts the types, so a cast can defeat it.
import { resolve } from "node:path";
import { SyntaxKind } from "typescript/ast";
import {
  isCallExpression,
  isObjectBindingPattern,
  isPropertyAccessExpression,
} from "typescript/ast/is";
import { API, SymbolFlags } from "typescript/sync";

const api = new API({ cwd: process.cwd() });
const [{ program, checker }] = api
  .createSnapshot({ openProjects: [resolve("tsconfig.json")] })
  .getProjects();
const findType = (name) =>
  checker.getDeclaredTypeOfSymbol(checker.resolveName(name, SymbolFlags.Type));
const exposed = ["HTMLFormElement", "Document"].map(findType);

const isView = (node) => node && isCallExpression(node) && node.expression.text === "dom";

function canHideMembers(node) {
  const type = checker.getNonNullableType(checker.getTypeAtLocation(node));
  const isTarget = checker.getPropertyOfType(type, "dispatchEvent");
  return isTarget && exposed.some((other) => checker.isTypeAssignableTo(other, type));
}

function isUnguardedRead(node) {
  const { parent } = node;
  if (isObjectBindingPattern(node)) return !isView(parent.initializer) && canHideMembers(node);
  if (!isPropertyAccessExpression(node)) return false;
  const isAssigned = parent.left === node && parent.operatorToken?.kind === SyntaxKind.EqualsToken;
  const { expression } = node;
  if (isAssigned || isView(expression) || expression.name?.text === "prototype") return false;
  return canHideMembers(expression);
}

function check(node, file) {
  if (isUnguardedRead(node)) {
    const line = file.text.slice(0, node.end).split("\n").length;
    console.error(
      `${file.fileName}:${line}: use dom() in ${file.text.slice(node.pos, node.end).trim()}`,
    );
    process.exitCode = 1;
  }
  node.forEachChild((child) => check(child, file));
}

for (const name of program.getSourceFileNames()) {
  if (!name.startsWith(resolve("src"))) continue;
  const file = program.getSourceFile(name);
  check(file, file);
}
api.close();
