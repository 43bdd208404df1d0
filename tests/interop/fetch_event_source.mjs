// Follows a stream with `@microsoft/fetch-event-source`, as its README shows it:
//
//   node fetch_event_source.mjs URL [BODY]
//
// With a body it asks by POST, which is what the package is used for.

import { createRequire } from "node:module";
import { report } from "./report.mjs";

// It was made for browsers; this is all that it uses of one.
globalThis.document = { hidden: false, addEventListener() {}, removeEventListener() {} };
globalThis.window = globalThis;

// Its ES modules name each other without the ending that node asks for.
const { fetchEventSource } = createRequire(import.meta.url)("@microsoft/fetch-event-source");

const [, , url, body] = process.argv;
class Final extends Error {}

await fetchEventSource(url, {
  method: body ? "POST" : "GET",
  headers: body ? { "content-type": "application/json" } : {},
  body,
  openWhenHidden: true,
  async onopen(response) {
    if (!response.ok) {
      throw new Final(`status ${response.status}: ${await response.text()}`);
    }
  },
  onmessage(message) {
    // It makes messages of comments and of `retry` too.
    if (message.data) {
      report(message.event, message.id, message.data);
    }
  },
  onclose() {
    throw new Error("it ended; come back"); // else it would not
  },
  onerror(error) {
    if (error instanceof Final) {
      throw error;
    }
  },
});
