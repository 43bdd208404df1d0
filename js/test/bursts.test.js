import assert from "node:assert/strict";
import { test } from "node:test";
import { connect } from "./client.js";

const WEBKIT = "Mozilla/5.0 (Macintosh) AppleWebKit/605.1.15 (KHTML, like Gecko) Safari/605.1.15";
const CHROMIUM = "Mozilla/5.0 (Macintosh) AppleWebKit/537.36 (KHTML, like Gecko) Safari/537.36";
const MIB = 2 ** 20;

/** Returns the request's headers, and how much of an endless stream is read while `onEvent` is busy. */
async function readWhileBusy(t, navigator) {
  const original = Object.getOwnPropertyDescriptor(globalThis, "navigator");
  Object.defineProperty(globalThis, "navigator", { value: navigator, configurable: true });
  t.after(() => {
    delete globalThis.navigator;
    if (original) Object.defineProperty(globalThis, "navigator", original);
  });
  const result = { accept: "", language: "", bytes: 0 };
  const event = { v: 1, id: "1", type: "tick", data: "x".repeat(MIB / 16) };
  const chunk = Buffer.from(`data: ${JSON.stringify(event)}\n\n`);
  t.mock.method(globalThis, "fetch", async (_, { headers }) => {
    result.accept = headers.get("Accept");
    result.language = headers.get("Content-Language");
    const pull = (controller) => {
      result.bytes += chunk.length;
      if (result.bytes > 64 * MIB) controller.close();
      else controller.enqueue(chunk);
    };
    const type = { "Content-Type": "text/event-stream" };
    return new Response(new ReadableStream({ pull }), { headers: type });
  });
  await new Promise((resolve) => {
    const stream = connect("http://server/stream", { onEvent: () => new Promise(() => resolve()) });
    t.after(stream.close);
  });
  await new Promise(setImmediate);
  return result;
}

for (const [name, navigator] of [
  ["a WebKit worker", { userAgent: WEBKIT }],
  ["a WebKit app", { vendor: "Apple Computer, Inc.", userAgent: "Shop/1.0" }],
]) {
  test(`${name} asks for heartbeats, and reads ahead within a bound`, async (t) => {
    const { accept, language, bytes } = await readWhileBusy(t, navigator);
    assert.equal(accept, "text/event-stream");
    assert.equal(language, "x-heartbeat");
    assert.ok(bytes > 4 * MIB && bytes < 5 * MIB, `${bytes} bytes`);
  });
}

test("Chromium does neither, although its user agent names WebKit", async (t) => {
  const { language, bytes } = await readWhileBusy(t, {
    vendor: "Google Inc.",
    userAgent: CHROMIUM,
  });
  assert.equal(language, null);
  assert.ok(bytes < MIB, `${bytes} bytes`);
});

test("jsdom does neither, although it claims Apple as its vendor", async (t) => {
  const userAgent = "Mozilla/5.0 (linux) AppleWebKit/537.36 (KHTML, like Gecko) jsdom/26.1.0";
  const { language, bytes } = await readWhileBusy(t, { vendor: "Apple Computer, Inc.", userAgent });
  assert.equal(language, null);
  assert.ok(bytes < MIB, `${bytes} bytes`);
});
