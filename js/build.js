// Builds the files that the Python package serves. With --check, fails if they are outdated.
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { dirname } from "node:path";
import { gzipSync } from "node:zlib";
import { build } from "esbuild";
import { minify } from "terser";

const MAX_CLIENT_BYTES = 10390;
const MAX_BLOCKS_BYTES = 30120;
const { version } = JSON.parse(readFileSync("node_modules/uplot/package.json", "utf8"));
const uplot = `uPlot ${version}\n\n${readFileSync("node_modules/uplot/LICENSE", "utf8")}`;
const client = "Tidegate, Apache-2.0";
// The blocks' script exports nothing, so these can be shortened. List no name that it reads from the
// DOM or the wire.
const INTERNAL_PROPERTIES = `
  accept address applyPage areExpiring assumeDuration attributes avoidsBuffering baseline block
  cacheToken canRelease clues comment compare confirmVisit conflicts copy current cursor deniedRoutes
  describeChannels doubtful drafts durationMs emptied end feed fetched fetchPage findContent finish
  followed forgetClosed frames getToken groups guard hasDeadEnd hasDeniedBlock hasList hasShifted
  hold html inPanel invalidate isCached isChecking isCurrent isEditor isFree isPinned isSideEffect
  isTyped item items judgeRelease keepEditor keepOpen lastEventId lifetimeMs list listBlocks listed listeners
  listSigned live loader loadMs marker maxEventLength mayFollow minInterval needsCheck nested newest news
  noteDeadEnd noteSuccess old olds onAudiences onComment onControl onData onError onEvent onRestart
  onStatus openAll original outcome owned packed page pair pairInOrder pairs pairUnique parent
  pauseEndsAt pinned planNext postpone previous proxyRetries rank readState refresh release reloaded renew
  renumbered reopen repeated requestLoad rest restores retain retargeted retry reviver reworded rows save
  score sender serverMs setAudience setChannels shared showStatus signature signatures slot source
  staleBlocks stallTimeoutMs stamp start swapped swappedAt sync tag taken tree trees versions visit
  waitForRenewal wasChecked wasEditor withheld workingTarget`;
const COMPRESSION = {
  passes: 3,
  // The script reads no property for its side effect, and calls no plain function with `new`.
  pure_getters: true,
  unsafe_arrows: true,
  // These keep the code more repetitive, which gzip rewards.
  comparisons: false,
  lhs_constants: false,
  sequences: false,
  hoist_funs: true,
};
const withoutFullClient = {
  name: "features",
  setup: ({ onLoad }) =>
    onLoad({ filter: /features\.ts$/ }, () => ({ contents: "export const FULL_CLIENT = false" })),
};

for (const [source, target, notice] of [
  ["src/index.ts", "client/index.js", client],
  ["src/shared.ts", "client/shared.js", client],
  ["src/live.ts", "client/live.js", client],
  ["src/patch.ts", "client/patch.js", client],
  ["node_modules/uplot/dist/uPlot.esm.js", "dashboard/vendor/uplot.js", uplot],
  ["node_modules/uplot/dist/uPlot.min.css", "dashboard/vendor/uplot.css", uplot],
]) {
  const isBlocks = source === "src/live.ts" || source === "src/patch.ts";
  const { outputFiles } = await build({
    entryPoints: [source],
    bundle: true,
    minify: true,
    format: "esm",
    target: "es2022",
    plugins: isBlocks ? [withoutFullClient] : [],
    mangleProps:
      source === "src/live.ts"
        ? new RegExp(`^(${INTERNAL_PROPERTIES.trim().split(/\s+/).join("|")})$`)
        : undefined,
    write: false,
  });
  let code = outputFiles[0].text;
  // Terser takes about 5 % off the gzipped size of the largest script.
  if (isBlocks)
    code = `${(await minify(code, { module: true, ecma: 2020, compress: COMPRESSION })).code}\n`;
  const text = `/*! ${notice.replaceAll("\r", "")} */\n${code}`;
  const path = `../src/tidegate/web/${target}`;
  const size = gzipSync(text, { level: 9 }).length;
  console.log(`${target}: ${size} bytes gzipped`);
  const budget = isBlocks ? MAX_BLOCKS_BYTES : MAX_CLIENT_BYTES;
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
