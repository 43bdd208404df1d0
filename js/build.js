// Builds the files that the Python package serves. With --check, fails if they are outdated.
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { dirname } from "node:path";
import { gzipSync } from "node:zlib";
import { buildSync } from "esbuild";

const MAX_CLIENT_BYTES = 7000;
const MAX_DJANGO_BYTES = 18000;
const { version } = JSON.parse(readFileSync("node_modules/uplot/package.json", "utf8"));
const uplot = `uPlot ${version}\n\n${readFileSync("node_modules/uplot/LICENSE", "utf8")}`;
const client = "Tidegate client, Apache-2.0. Generated from js/src by `make js`.";

for (const [source, target, notice] of [
  ["src/index.ts", "client/index.js", client],
  ["src/shared.ts", "client/shared.js", client],
  ["src/django.ts", "client/django.js", client],
  ["node_modules/uplot/dist/uPlot.esm.js", "dashboard/vendor/uplot.js", uplot],
  ["node_modules/uplot/dist/uPlot.min.css", "dashboard/vendor/uplot.css", uplot],
]) {
  const { outputFiles } = buildSync({
    entryPoints: [source],
    bundle: true,
    minify: true,
    format: "esm",
    target: "es2022",
    write: false,
  });
  const text = `/*! ${notice.replaceAll("\r", "")} */\n${outputFiles[0].text}`;
  const path = `../src/tidegate/web/${target}`;
  const size = gzipSync(text).length;
  console.log(`${target}: ${size} bytes gzipped`);
  const budget = source === "src/django.ts" ? MAX_DJANGO_BYTES : MAX_CLIENT_BYTES;
  if (notice === client && size > budget) {
    throw new Error(`${target} exceeds the budget of ${budget} bytes.`);
  }
  if (!process.argv.includes("--check")) {
    mkdirSync(dirname(path), { recursive: true });
    writeFileSync(path, text);
  } else if (readFileSync(path, "utf8") !== text) {
    throw new Error(`${path} is outdated. Run "make js".`);
  }
}
