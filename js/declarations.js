// Writes the TypeScript declarations of the scripts that the Python package serves.
// With --check, fails if they are outdated.
import { execFileSync } from "node:child_process";
import {
  globSync,
  mkdtempDisposableSync,
  readdirSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";

const SCRIPTS = ["index", "shared", "patch"]; // live.js exports nothing
const FOLDER = "../src/tidegate/web/client";
const NOTICE = "// Tidegate client, Apache-2.0. Generated from js/src by `make js`.\n";
const RELATIVE_IMPORT = /"\.{1,2}\/(?:\w+\/)?(\w+)\.js"/g;

/** Returns the declarations of the npm package's entry points and of all that they import, by module name. */
function emitDeclarations() {
  using output = mkdtempDisposableSync(join(tmpdir(), "tidegate-declarations-"));
  const options = ["-p", "tsconfig.build.json", "--emitDeclarationOnly", "--outDir", output.path];
  execFileSync("node_modules/.bin/tsc", options, { stdio: "inherit" });
  const declarations = new Map();
  for (const path of globSync("**/*.d.ts", { cwd: output.path })) {
    const text = readFileSync(join(output.path, path), "utf8");
    // The package keeps them in one folder, so the imports lose the source's folders.
    declarations.set(basename(path, ".d.ts"), text.replace(RELATIVE_IMPORT, '"./$1.js"'));
  }
  return declarations;
}

/** Returns the files that a user's compiler can reach, by name. */
function selectFiles(declarations) {
  const files = new Map();
  const reached = new Set(SCRIPTS); // it grows during the loop
  for (const name of reached) {
    const text = declarations.get(name);
    files.set(`${name}.d.ts`, NOTICE + text);
    for (const [, imported] of text.matchAll(RELATIVE_IMPORT)) reached.add(imported);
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
