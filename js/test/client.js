// The bundle that the server ships. It has no package.json to mark it as a module for Node 20.
import { readFileSync } from "node:fs";

const bundle = readFileSync(new URL("../../src/tidegate/web/client/index.js", import.meta.url));
const source = btoa(`${bundle}\n//# sourceURL=client.js`);
export const { connect, Decoder, follow } = await import(`data:text/javascript;base64,${source}`);
