// `sync()` on a simulated clock. tests/queries/test_query_sync.py has a real server's queries.
import assert from "node:assert/strict";
import { test } from "node:test";
import { follow } from "./client.js";
import { listGaps, simulate } from "./simulation.js";

const ADDRESS = "http://127.0.0.1/live";

/** Calls `sync`. The returned object gets the result, and what the page showed then. */
function call(follower, page) {
  const outcome = {};
  follower.sync().then((result) => Object.assign(outcome, { result, shown: page?.shown }));
  return outcome;
}

/** Follows a value. A load reads it when it starts, and takes 100 ms. */
async function start(t, options, audiences = {}) {
  const { server, wait } = simulate(t);
  server.audiences = audiences;
  Math.random.mock.mockImplementation(() => 0.5);
  const page = { loads: [], value: 0, shown: undefined, failing: "" };
  const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
  const follower = follow(ADDRESS, {
    async load() {
      const { value } = page;
      page.loads.push(Date.now());
      await sleep(100);
      if (page.failing === "load") throw new Error("down");
      return value;
    },
    async onData(value) {
      await sleep(page.failing === "hang" ? 1e9 : 20);
      if (page.failing === "onData") throw new Error("broken");
      page.shown = value;
    },
    onError() {},
    ...options,
  });
  t.after(follower.close);
  await wait(5000);
  page.loads.length = 0;
  return { server, wait, page, follower };
}

test("a load in progress does not answer, and concurrent calls share the next", async (t) => {
  const { wait, page, follower } = await start(t);
  follower.refresh();
  await wait(50);
  page.value = 1;
  const calls = [call(follower, page), call(follower, page)];
  await wait(3000);
  assert.deepEqual(calls, Array(2).fill({ result: true, shown: 1 }));
  assert.equal(page.loads.length, 2);
});

test("calls in a row keep the usual pause, unless refresh() follows", async (t) => {
  const { wait, page, follower } = await start(t);
  for (let count = 0; count < 50; count++) {
    follower.sync();
    await wait(100);
  }
  assert.ok(listGaps(page.loads).every((ms) => ms >= 1000));
  const outcome = call(follower, page);
  follower.refresh();
  await wait(300);
  assert.equal(outcome.result, true);
});

test("a pause that is longer than stallTimeoutMs is no timeout", async (t) => {
  const { wait, follower } = await start(t, { minInterval: 60_000 });
  const outcome = call(follower);
  await wait(73_000);
  assert.equal(outcome.result, true);
});

test("a large audience does not delay it", async (t) => {
  const { server, wait, follower } = await start(t, {}, { a: 1024 });
  server.publish();
  await wait(20);
  const outcome = call(follower);
  await wait(200);
  assert.equal(outcome.result, true);
});

for (const failing of ["load", "onData", "hang"]) {
  test(`resolves to false after a failure: ${failing}`, async (t) => {
    const { wait, page, follower } = await start(t);
    page.failing = failing;
    const outcome = call(follower);
    await wait(failing === "hang" ? 47_100 : 200);
    assert.equal(outcome.result, false);
  });
}

test("resolves to false during and after close()", async (t) => {
  const { wait, follower } = await start(t);
  const during = follower.sync();
  await wait(50);
  follower.close();
  assert.deepEqual([await during, await follower.sync()], [false, false]);
});

/** Follows a query on a server that does not know `sync`. */
async function startQuery(t, polls, onError = () => {}) {
  const { server, wait } = simulate(t);
  Object.assign(server, { polls, channels: ["tidegate-idle:query"] });
  const follower = follow(ADDRESS, { onData() {}, onError });
  t.after(follower.close);
  await wait(100);
  return { server, wait, follower };
}

for (const polls of [false, true]) {
  test(`an older server's ${polls ? "poll" : "stream"} gives false at once`, async (t) => {
    const { server, wait, follower } = await startQuery(t, polls);
    const outcome = call(follower);
    await wait(20);
    assert.deepEqual([outcome.result, follower.status, server.requests.length], [false, "open", 2]);
  });
}

test("calls do not shorten the delay after a failed request", async (t) => {
  const { server, wait, follower } = await startQuery(t, false, () => follower.sync());
  server.status = 503;
  const outcome = call(follower);
  await wait(20_000);
  assert.equal(outcome.result, false);
  assert.ok(listGaps(server.requests.slice(1).map(({ at }) => at)).every((ms) => ms >= 3000));
});
