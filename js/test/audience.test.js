// When a page of a large audience loads, on a simulated clock.
import assert from "node:assert/strict";
import { test } from "node:test";
import { follow } from "./client.js";
import { listGaps, simulate } from "./simulation.js";

/** With 1,000 pages and instant loads, a round takes 10 s. This page's turn is at `place` of it. */
async function start(t, { place = 0.5, loadMs = 0, serverMs, polls = false, names } = {}) {
  const { server, wait } = simulate(t);
  Math.random.mock.mockImplementation(() => place);
  Object.assign(server, { channels: ["a", "own"], audiences: { a: 1000 }, polls, names });
  const loads = [];
  const follower = follow("http://127.0.0.1/live", {
    load() {
      loads.push(Date.now());
      return loadMs && new Promise((resolve) => setTimeout(resolve, loadMs));
    },
    loadMs: serverMs,
    stallTimeoutMs: 1e7,
  });
  t.after(follower.close);
  await wait(50);
  assert.equal(loads.splice(0).length, 1, "the first load does not wait");
  await wait(3000);
  /** Returns the seconds from an action to the next load. */
  async function measure(action) {
    const [at, count] = [Date.now(), loads.length];
    action();
    while (loads.length === count && Date.now() - at < 70_000) await wait(100);
    return Math.round((loads[count] - at) / 1000);
  }
  return { server, wait, loads, follower, measure };
}

for (const [options, seconds] of [
  [{ place: 0.1 }, 1],
  [{ place: 0.9 }, 9],
  [{ loadMs: 10 }, 15],
  [{ loadMs: 500 }, 30],
  [{ loadMs: 500, serverMs: 9 }, 10],
  [{ loadMs: 500, serverMs: 0 }, 1],
  [{ polls: true }, 6],
  [{ names: { a: "café" } }, 5],
]) {
  test(`with ${JSON.stringify(options)}, a change loads after ${seconds} s`, async (t) => {
    const { server, measure } = await start(t, options);
    assert.equal(await measure(server.publish), seconds);
  });
}

test("an invalid loadMs is refused", () => {
  for (const loadMs of [-1, Number.NaN, Infinity, "10"]) {
    assert.throws(() => follow("http://127.0.0.1/live", { load() {}, loadMs }), /Invalid loadMs/);
  }
});

test("steady changes cause one load per round, and postpone none", async (t) => {
  const { server, wait, loads } = await start(t, { place: 0.2 });
  const started = Date.now();
  for (let n = 0; n < 50; n++) {
    server.publish();
    await wait(500);
  }
  await wait(30_000);
  const gaps = listGaps([started, ...loads]).map((ms) => Math.round(ms / 1000));
  assert.deepEqual(gaps, [2, 10, 10, 10]);
});

test("refresh(), a small audience's event and new channels overtake the turn", async (t) => {
  const { server, wait, loads, follower, measure } = await start(t);
  function addChannel() {
    server.channels.push("new");
    follower.setChannels(server.channels);
  }
  for (const action of [follower.refresh, () => server.publish("own"), addChannel]) {
    server.publish();
    await wait(1000);
    assert.equal(await measure(action), 0);
    await wait(11_000);
    assert.equal(loads.splice(0).length, 1);
  }
});

test("the size can change during a stream", async (t) => {
  const { server, wait, measure } = await start(t);
  for (const size of [2000, 0]) {
    server.announce("a", size);
    await wait(2000);
    assert.equal(await measure(server.publish), size / 200);
  }
});

test("the first page to reconnect after a restart still waits for its turn", async (t) => {
  const { server, wait, measure } = await start(t, { place: 0.8 });
  Object.assign(server, { audiences: {}, recovered: false });
  assert.equal(await measure(server.end), 4 + 8);
  await wait(2000);
  assert.equal(await measure(server.publish), 0);
});

test("close() cancels a waiting load", async (t) => {
  const { server, wait, loads, follower } = await start(t);
  server.publish();
  await wait(1000);
  follower.close();
  await wait(11_000);
  assert.deepEqual(loads, []);
});
