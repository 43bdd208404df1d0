// The hidden tabs of wsgi_push.py, with the real client. Prints the number of their requests.
import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { follow } from "../js/test/client.js";

const [url, cookie, count, seconds] = process.argv.slice(2);
/** The first pause of a hidden tab lasts up to 12 s. */
const SETTLE_MS = 13_000;

globalThis.document = Object.assign(new EventTarget(), { hidden: true });
setMaxListeners(0, document); // all tabs share it
let requests = 0;
const { fetch } = globalThis;
globalThis.fetch = (...request) => {
  requests++;
  return fetch(...request);
};

for (let n = 0; n < count; n++) {
  // Like a live block, it keeps no stream while hidden.
  await new Promise((load) => follow(url, { load, keepOpen: false, headers: { Cookie: cookie } }));
}
await sleep(SETTLE_MS);
requests = 0;
await sleep(1000 * seconds);
console.log(requests);
process.exit();
