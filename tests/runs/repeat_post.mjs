// The fetch-event-source recipe of docs/guides/runs.md, in a tab that is hidden after the first event.

import { createRequire } from "node:module";

let onVisibilityChange;
globalThis.window = globalThis;
globalThis.document = {
  hidden: false,
  addEventListener: (_, listener) => (onVisibilityChange = listener),
  removeEventListener() {},
};
const require = createRequire(new URL("../interop/", import.meta.url));
const { fetchEventSource } = require("@microsoft/fetch-event-source");

const received = [];
await fetchEventSource(process.argv[2], {
  method: "POST",
  body: JSON.stringify({ id: crypto.randomUUID() }),
  onmessage({ id, event, data }) {
    if (!id) return;
    if (received.push([event || "message", data]) === 1) {
      for (const hidden of [true, false]) {
        setTimeout(() => onVisibilityChange((document.hidden = hidden)));
      }
    }
  },
  onerror(error) {
    throw error;
  },
});
console.log(JSON.stringify(received));
