// When the client loads, retries and polls, on a simulated clock.
import assert from "node:assert/strict";
import { setMaxListeners } from "node:events";
import { test } from "node:test";
import { connect, follow } from "./client.js";
import { listGaps, simulate } from "./simulation.js";

const ADDRESS = "http://127.0.0.1/live";

/** Follows a counter. A load reads it when it starts, and takes `page.loadMs`. */
async function start(t, options) {
  const { server, wait, tick } = simulate(t);
  const page = { loads: [], errors: [], loadMs: 0, value: 0, shown: undefined, failing: false };
  const follower = follow(ADDRESS, {
    async load() {
      const { value, failing } = page;
      page.loads.push(Date.now());
      if (page.loadMs) await new Promise((resolve) => setTimeout(resolve, page.loadMs));
      if (failing) throw new Error("down");
      return value;
    },
    onData: (value) => (page.shown = value),
    onError: (error) => page.errors.push(error),
    stallTimeoutMs: 1e7,
    ...options,
  });
  t.after(follower.close);
  await wait(5000);
  assert.equal(page.loads.splice(0).length, 1);
  async function write(count = 1, gapMs = 50) {
    for (let n = 0; n < count; n++) {
      page.value++;
      server.publish();
      await wait(gapMs);
    }
  }
  return { server, wait, tick, page, follower, write };
}

for (const [minInterval, expected] of [
  [undefined, 1000],
  [250, 250],
  [3000, 3000],
]) {
  test(`minInterval ${minInterval} spaces loads, and the last change is shown`, async (t) => {
    const { page, write, wait } = await start(t, { minInterval });
    await write();
    assert.equal(page.shown, 1);
    await write(199);
    await wait(1.2 * expected);
    assert.equal(page.shown, 200);
    const gaps = listGaps(page.loads);
    assert.ok(Math.min(...gaps) >= expected && Math.max(...gaps) <= 1.2 * expected + 20, `${gaps}`);
    assert.ok(new Set(gaps).size > 1);
  });
}

test("slow loads are further apart until they are fast again", async (t) => {
  const { page, write, wait } = await start(t);
  page.loadMs = 3000;
  await write(100, 200);
  await wait(10_000);
  assert.equal(page.shown, 100);
  assert.ok(Math.min(...listGaps(page.loads.splice(0))) >= 6000);
  page.loadMs = 0;
  await wait(4000);
  await write(20, 200);
  assert.ok(page.loads.length >= 4);
});

test("the last change is shown whenever it falls in a load or a pause", async (t) => {
  const { page, write, wait } = await start(t);
  page.loadMs = 300;
  for (let offset = 10; offset < 1700; offset += 70) {
    await write(2, offset);
    await wait(3200);
    assert.equal(page.shown, page.value);
  }
});

test("refresh() skips the pause, but not the load in progress", async (t) => {
  const { page, write, wait, follower } = await start(t, { minInterval: 4000 });
  await write();
  page.loadMs = 500;
  follower.refresh();
  await wait(20);
  follower.refresh();
  await wait(400);
  assert.equal(page.loads.length, 2);
  await wait(150);
  assert.equal(page.loads.length, 3);
});

test("failing loads are paced too, and a reconnect ends their backoff", async (t) => {
  const { page, write, wait, server } = await start(t);
  page.failing = true;
  await write(100, 600);
  assert.ok(Math.min(...listGaps(page.loads)) >= 1000 && page.loads.length < 15);
  Math.random.mock.mockImplementation(() => 0.99);
  for (const count = page.loads.length; page.loads.length === count;) await wait(100);
  page.failing = false;
  server.end();
  await wait(4200);
  assert.equal(page.shown, 100);
});

for (const minInterval of [-1, Number.NaN, Infinity, "soon"]) {
  test(`minInterval ${minInterval} is refused`, () =>
    assert.throws(() => follow(ADDRESS, { load() {}, minInterval }), /Invalid minInterval/));
}

const jwt = (claims) => `x.${btoa(JSON.stringify(claims))}.y`;
for (const [name, loads, change] of [
  ["no change", 0, {}],
  ["a renewed JWT", 0, { token: jwt({ sub: "ada", exp: 2 }) }],
  ["another user's JWT", 1, { token: jwt({ sub: "bob", exp: 1 }) }],
  ["another role", 1, { token: jwt({ sub: "ada", exp: 1, role: "admin" }) }],
  ["another JWT without a subject", 1, { first: jwt({ jti: "1" }), token: jwt({ jti: "2" }) }],
  ["an opaque token", 1, { token: "opaque" }],
  ["another cookie", 1, { headers: { "Tidegate-Login": "other" } }],
  ["another request header", 1, { team: "red" }],
  ["another channel", 1, { channels: ["a", "c"] }],
  ["fewer channels", 1, { channels: ["a"] }],
  ["a gap", 1, { recovered: false }],
  ["an outage", 0, { status: 503 }],
  ["a 401", 1, { status: 401 }],
]) {
  test(`a reconnect after ${name} causes ${loads} loads`, async (t) => {
    let token = change.first ?? jwt({ sub: "ada", exp: 1 });
    const headers = { Team: "blue" };
    const { page, server, wait, follower } = await start(t, { getToken: () => token, headers });
    server.channels = ["a", "b"];
    server.end();
    await wait(6000);
    page.loads.length = 0;
    Object.assign(server, change);
    token = change.token ?? token;
    headers.Team = change.team ?? headers.Team;
    server.end();
    await wait(4500);
    server.status = 0;
    await wait(10_000);
    assert.deepEqual([follower.status, page.loads.length], ["open", loads]);
  });
}

/** Makes the client believe that it runs in a page without Web Locks. */
function openTab(t) {
  const document = Object.assign(new EventTarget(), { hidden: false });
  const globals = { document, location: new URL(ADDRESS), navigator: {} };
  for (const [name, value] of Object.entries(globals)) {
    const own = Object.getOwnPropertyDescriptor(globalThis, name);
    Object.defineProperty(globalThis, name, { value, configurable: true });
    t.after(() => (own ? Object.defineProperty(globalThis, name, own) : delete globalThis[name]));
  }
  return (hidden) => {
    document.hidden = hidden;
    document.dispatchEvent(new Event("visibilitychange"));
  };
}

test("a reconnect loads if the server does not identify the cookies", async (t) => {
  openTab(t);
  const { page, server, wait } = await start(t);
  server.end();
  await wait(5000);
  assert.equal(page.loads.length, 1);
});

test("a hidden tab polls without loading, and streams again when shown", async (t) => {
  const setHidden = openTab(t);
  const { page, server, wait, follower } = await start(t, { token: "t" });
  setHidden(true);
  await wait(60_000);
  assert.ok(server.requests.length >= 6 && server.requests.length <= 8);
  assert.ok(server.requests.every(({ signal }) => signal.aborted));
  assert.deepEqual([follower.status, page.loads], ["open", []]);
  setHidden(false);
  await wait(10);
  const shown = server.requests.at(-1);
  await wait(30_000);
  assert.equal(shown.signal.aborted, false);
});

test("a hidden tab keeps its stream with keepOpen, and over HTTP/2", async (t) => {
  const setHidden = openTab(t);
  const { server, wait } = await start(t, { keepOpen: true });
  setHidden(true);
  t.mock.method(performance, "getEntries", () => [{ name: ADDRESS, nextHopProtocol: "h2" }]);
  t.after(connect(ADDRESS, { onEvent() {} }).close);
  await wait(20_000);
  assert.deepEqual(
    server.requests.map(({ signal }) => signal.aborted),
    [false, false],
  );
});

/** Gives the tab Web Locks, and makes its requests HTTP/2. */
function useHttp2(t) {
  setMaxListeners(0, document); // each stream adds some
  const held = new Set();
  navigator.locks = {
    async request(name, _options, hold) {
      if (held.has(name)) return hold(null);
      held.add(name);
      await hold({ name });
      held.delete(name);
    },
  };
  t.mock.method(performance, "getEntries", () => [{ name: ADDRESS, nextHopProtocol: "h2" }]);
}

for (const [hidden, streams, open] of [
  [false, 56, 56],
  [false, 70, 56],
  [true, 32, 32],
  [true, 43, 32],
]) {
  const tab = hidden ? "hidden" : "visible";
  test(`over HTTP/2, a ${tab} tab keeps ${open} of ${streams} streams open`, async (t) => {
    const setHidden = openTab(t);
    useHttp2(t);
    const { server, wait } = simulate(t);
    for (let n = 0; n < streams; n++) {
      t.after(connect(ADDRESS, { onEvent() {}, keepOpen: false }).close);
    }
    setHidden(hidden);
    await wait(15_000);
    assert.equal(server.requests.filter(({ signal }) => !signal.aborted).length, open);
    assert.equal(server.requests.length > streams, streams > open); // the others poll
  });
}

test("streams over HTTP/2 leave the slots of an origin's other tabs free", async (t) => {
  openTab(t);
  useHttp2(t);
  const { server, wait } = simulate(t);
  for (let n = 0; n < 56; n++) t.after(connect(ADDRESS, { onEvent() {} }).close);
  await wait(100);
  performance.getEntries.mock.mockImplementation(() => []);
  t.after(connect(ADDRESS, { onEvent() {} }).close);
  await wait(5000);
  assert.equal(server.requests.length, 57);
});

test("a rejected token is retried for 60 s, and each 401 is reported", async (t) => {
  const { page, server, wait, follower } = await start(t, { getToken: () => "t" });
  server.status = 401;
  server.requests.length = 0;
  server.end();
  await wait(80_000);
  const times = server.requests.map(({ at }) => at);
  assert.ok(Math.max(...listGaps(times)) <= 5000 && times.length < 30);
  assert.ok(times.at(-1) - times[0] >= 60_000 && times.at(-2) - times[0] < 60_000);
  assert.deepEqual(
    page.errors.map(({ status, fatal }) => [status, fatal]),
    times.map((time) => [401, time === times.at(-1)]),
  );
  assert.equal(follower.status, "closed");
});

test("each expiry gets 60 s, and sleep does not use them up", async (t) => {
  const { server, wait, tick, follower } = await start(t, { getToken: () => "t" });
  for (const sleepMs of [0, 0, 3_600_000]) {
    server.status = 401;
    server.end();
    await wait(20_000);
    tick(sleepMs);
    await wait(25_000);
    server.status = 0;
    await wait(5000);
    assert.equal(follower.status, "open");
  }
});

test("a 401 is fatal at once without getToken", async (t) => {
  const { page, server, wait } = await start(t, { token: "t" });
  server.status = 401;
  server.end();
  await wait(5000);
  assert.deepEqual(
    page.errors.map(({ fatal }) => fatal),
    [true],
  );
});
