// Cuts a stream after each of its bytes, and lets the unchanged `@microsoft/fetch-event-source` resume:
//
//   node cut_everywhere.mjs URL LAST_TYPE
//
// Prints the uncut stream, and for each cut the ids of the events that the application received.

import { createRequire } from "node:module";

globalThis.document = { hidden: false, addEventListener() {}, removeEventListener() {} };
globalThis.window = globalThis;
const { fetchEventSource } = createRequire(import.meta.url)("@microsoft/fetch-event-source");

const [, , url, lastType] = process.argv;
const headers = { "content-type": "text/event-stream" };

/** The server's response to each cursor, up to the frame of the last type. */
const responses = new Map();

async function download(cursor) {
  if (!responses.has(cursor)) {
    const response = await fetch(url, { headers: cursor ? { "last-event-id": cursor } : {} });
    let bytes = Buffer.alloc(0);
    for await (const chunk of response.body ?? []) {
      bytes = Buffer.concat([bytes, chunk]);
      if (bytes.includes(`event: ${lastType}\n`) && bytes.toString().endsWith("\n\n")) break;
    }
    responses.set(cursor, bytes);
  }
  return responses.get(cursor);
}

async function readWithCut(length) {
  const received = [];
  let requests = 0;
  await fetchEventSource(url, {
    async fetch(_, init) {
      const bytes = await download(init.headers["last-event-id"]);
      return new Response(++requests === 1 ? bytes.subarray(0, length) : bytes, { headers });
    },
    onmessage({ id, event, data }) {
      if (data && !/^(stream_open|replay_complete)$/.test(event)) received.push(id);
    },
    onclose() {
      if (requests === 1) throw new Error("cut");
    },
    onerror(error) {
      if (error.message !== "cut") throw error;
      return 0;
    },
  });
  return received;
}

const whole = await download(undefined);
const cuts = [];
for (let length = 0; length <= whole.length; length++) cuts.push(await readWithCut(length));
process.stdout.write(JSON.stringify({ stream: whole.toString("latin1"), cuts }));
