// Innocent applications that look like what the client tries to detect. None may lose an update.
import assert from "node:assert/strict";
import { test } from "node:test";
import { connect, follow } from "./client.js";
import { simulate } from "./simulation.js";

const ADDRESS = "http://127.0.0.1/live";

/** Follows `page.value`. */
async function start(t, settings, options) {
  const { server, wait } = simulate(t);
  Object.assign(server, settings);
  const page = { value: 0, shown: undefined, errors: [], events: [] };
  const follower = follow(ADDRESS, {
    load: () => page.value,
    onData: (value) => (page.shown = value),
    onEvent: ({ type }) => page.events.push(type),
    onError: ({ code }) => page.errors.push(code),
    stallTimeoutMs: 1e7,
    ...options,
  });
  t.after(follower.close);
  await wait(3000);
  async function expectUpdate(withinMs = 3000, fields = {}) {
    page.value++;
    server.publish("a", fields);
    await wait(withinMs);
    assert.deepEqual([page.shown, follower.status], [page.value, "open"]);
  }
  return { server, wait, page, expectUpdate };
}

test("a valid token that looks like an error page is sent", async (t) => {
  const token = '{"user": "ada"}';
  const { page, expectUpdate } = await start(t, {}, { getToken: () => token });
  await expectUpdate();
  assert.equal(fetch.mock.calls[0].arguments[1].headers.get("Authorization"), `Bearer ${token}`);
  assert.deepEqual(page.errors, []);
});

test("a stream that is only quiet is not taken for a buffered one", async (t) => {
  const { server, wait, expectUpdate } = await start(t, { buffered: false });
  await wait(60_000);
  await expectUpdate();
  assert.equal(server.requests.length, 1);
});

test("a server that was only slow to start loses no change, and streams again", async (t) => {
  t.mock.method(console, "warn", () => {});
  const { server, wait, page, expectUpdate } = await start(t, { buffered: true });
  page.value++;
  server.buffered = false;
  await wait(10_000);
  assert.equal(page.shown, page.value);
  await expectUpdate();
  await wait(35_000);
  assert.equal(server.polls, false);
  await expectUpdate();
});

test("a second login that looks like a changing cookie is loaded within a minute", async (t) => {
  const headers = { "Tidegate-Login": "ada" };
  const { wait, page, expectUpdate } = await start(t, { polls: true, headers });
  for (const [user, withinMs] of [
    ["nobody", 3000],
    ["bob", 63_000],
  ]) {
    page.value = headers["Tidegate-Login"] = user;
    await wait(withinMs);
    assert.equal(page.shown, user);
  }
  page.value = 0;
  await expectUpdate();
});

test("an audience that has left delays a change by a minute at most", async (t) => {
  const { expectUpdate } = await start(t, { audiences: { a: 999_999_999 } });
  await expectUpdate(60_100);
});

for (const type of ["query_result", "query_diff", "query_sync", "run_finished"]) {
  test(`the application's event ${type} is no control frame`, async (t) => {
    const { server, wait, page, expectUpdate } = await start(t);
    await expectUpdate(3000, { type, data: {} });
    assert.deepEqual(page.events, [type]);

    const beside = [];
    server.channels = ["a", "tidegate-idle:query"];
    t.after(follow(ADDRESS, { onData() {}, onEvent: (event) => beside.push(event.type) }).close);
    await wait(100);
    server.publish("a", { type, data: {} });
    await wait(100);
    assert.deepEqual(beside, [type]);
  });
}

test("an address that asks for polls keeps doing so", async (t) => {
  const { server, wait } = simulate(t);
  server.buffered = true;
  const events = [];
  t.after(connect(`${ADDRESS}?tidegate_poll=1`, { onEvent: ({ id }) => events.push(id) }).close);
  await wait(5000);
  server.publish();
  await wait(3000);
  assert.deepEqual(events, ["1"]);
});
