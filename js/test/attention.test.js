// A write may publish no event, so `follow` loads old data again for a user who is present.
import assert from "node:assert/strict";
import { test } from "node:test";
import { follow } from "./client.js";
import { simulate } from "./simulation.js";

const MINUTE = 60_000;

async function openPage(t, options) {
  const { server, wait, tick } = simulate(t);
  globalThis.document = new EventTarget();
  const load = t.mock.fn();
  const common = { load, keepOpen: true, stallTimeoutMs: 1000 * MINUTE, onError() {} };
  const follower = follow("http://server/live", { ...common, ...options });
  t.after(() => {
    follower.close();
    delete globalThis.document;
  });
  await wait(2000);
  /** Lets time pass, fires the events, and returns how many loads that has caused. */
  async function countLoads(ms, ...types) {
    const before = load.mock.callCount();
    tick(ms);
    for (const type of types) document.dispatchEvent(new Event(type));
    await wait(2000);
    return load.mock.callCount() - before;
  }
  return { server, follower, countLoads };
}

for (const type of ["pointermove", "pointerup", "keydown", "input", "wheel", "visibilitychange"]) {
  test(`${type} causes one load if the last one is five minutes old`, async (t) => {
    const { countLoads } = await openPage(t);
    assert.equal(await countLoads(4 * MINUTE, type), 0);
    assert.equal(await countLoads(MINUTE, type, type), 1);
    assert.equal(await countLoads(4 * MINUTE, type), 0);
  });
}

test("time, a script's click and leaving the tab cause no load", async (t) => {
  const { countLoads } = await openPage(t);
  assert.equal(await countLoads(60 * MINUTE, "click", "scroll", "focus"), 0);
  document.hidden = true;
  assert.equal(await countLoads(60 * MINUTE, "visibilitychange"), 0);
});

test("the load after an event counts as the last one", async (t) => {
  const { server, countLoads } = await openPage(t);
  await countLoads(4 * MINUTE);
  server.publish();
  assert.equal(await countLoads(0), 1);
  assert.equal(await countLoads(4 * MINUTE, "keydown"), 0);
});

test("input does not shorten minInterval", async (t) => {
  const { countLoads } = await openPage(t, { minInterval: 60 * MINUTE });
  assert.equal(await countLoads(10 * MINUTE, "keydown"), 0);
  assert.equal(await countLoads(70 * MINUTE), 1);
});

test("input causes no load after a refusal", async (t) => {
  const { server, follower, countLoads } = await openPage(t);
  server.status = 403;
  server.end();
  while (follower.status !== "closed") await countLoads(0);
  assert.equal(await countLoads(10 * MINUTE, "keydown"), 0);
});
