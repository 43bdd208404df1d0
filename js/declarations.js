// Writes the TypeScript declarations of the scripts that the Python package serves.
// With --check, fails if they are outdated.
import { readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { basename } from "node:path";
import ts from "typescript";

const SCRIPTS = ["index", "shared", "patch"]; // live.js exports nothing
const FOLDER = "../src/tidegate/web/client";
const NOTICE = "// Tidegate client, Apache-2.0. Generated from js/src by `make js`.\n";

/** Returns the declarations of the scripts and of all that they import, by module name. */
function emitDeclarations() {
  const { config } = ts.readConfigFile("tsconfig.json", ts.sys.readFile);
  const { options } = ts.parseJsonConfigFileContent(config, ts.sys, ".");
  const program = ts.createProgram(
    SCRIPTS.map((name) => `src/${name}.ts`),
    { ...options, noEmit: false, declaration: true, emitDeclarationOnly: true },
  );
  const declarations = new Map();
  // The package keeps them in one folder, so the imports lose the source's folders.
  const flatten = (text) => text.replace(/"\.{1,2}\/(?:\w+\/)?(\w+\.js)"/g, '"./$1"');
  program.emit(undefined, (path, text) => declarations.set(basename(path, ".d.ts"), flatten(text)));
  return declarations;
}

/** Returns the files that a user's compiler can reach, by name. */
function selectFiles(declarations) {
  const files = new Map();
  const reached = new Set(SCRIPTS); // it grows during the loop
  for (const name of reached) {
    const text = declarations.get(name);
    files.set(`${name}.d.ts`, NOTICE + text);
    for (const { fileName } of ts.preProcessFile(text).importedFiles) {
      reached.add(basename(fileName, ".js"));
    }
  }
  return files;
}

const files = selectFiles(emitDeclarations());
const existing = readdirSync(FOLDER).filter((name) => name.endsWith(".d.ts"));
if (process.argv.includes("--check")) {
  const isCurrent = (name) => readFileSync(`${FOLDER}/${name}`, "utf8") === files.get(name);
  if (existing.length !== files.size || !existing.every(isCurrent)) {
    throw new Error(`The declarations in ${FOLDER} are outdated. Run "make js".`);
  }
} else {
  for (const name of existing) rmSync(`${FOLDER}/${name}`);
  for (const [name, text] of files) writeFileSync(`${FOLDER}/${name}`, text);
}
