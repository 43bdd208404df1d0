// `renewToken`, and how `sync()` and `refresh()` end a follower's waits, on a simulated clock.
import assert from "node:assert/strict";
import { test } from "node:test";
import { connect, follow } from "./client.js";
import { listGaps, simulate } from "./simulation.js";

const ADDRESS = "http://127.0.0.1/live";

/** Opens a stream. `refuse` then ends it, and answers the next requests with a status. */
async function start(t, options = {}, open = follow) {
  const { server, wait } = simulate(t);
  const page = { token: "old", errors: [], statuses: [] };
  const follower = open(ADDRESS, {
    getToken: () => page.token,
    load() {},
    onEvent() {},
    onError: (error) => page.errors.push(error.code),
    onStatus: (status) => page.statuses.push(status),
    ...options,
  });
  t.after(follower.close);
  await wait(100);
  function refuse(status) {
    server.status = status;
    server.end();
  }
  const readRequest = () => fetch.mock.calls.at(-1).arguments;
  return { server, wait, page, follower, refuse, readRequest };
}

for (const status of [401, 403]) {
  for (const open of [follow, connect]) {
    const name = open === follow ? "follow" : "connect";

    test(`${name} renews the token once for each series of ${status}`, async (t) => {
      const renewToken = t.mock.fn(async () => {
        await new Promise((resolve) => setTimeout(resolve, 500));
        page.token += "er";
        server.status = 0;
      });
      const { server, wait, page, follower, refuse, readRequest } = await start(
        t,
        { renewToken },
        open,
      );
      for (const token of ["older", "olderer"]) {
        refuse(status);
        await wait(6000);
        assert.equal(follower.status, "open");
        assert.equal(readRequest()[1].headers.get("Authorization"), `Bearer ${token}`);
      }
      assert.deepEqual(page.errors, []);
      assert.deepEqual(
        renewToken.mock.calls.map((call) => call.arguments),
        [[], []],
      );
    });
  }

  test(`another login's data, loaded during a ${status}, is replaced on resuming`, async (t) => {
    let login = "ada";
    let shown;
    let finishRenewal;
    const { server, wait, follower, refuse } = await start(t, {
      getToken: () => login,
      renewToken: () => new Promise((resolve) => (finishRenewal = resolve)),
      load: () => login,
      onData: (data) => (shown = data),
    });
    login = "bob";
    refuse(status);
    await wait(5000);
    follower.refresh();
    await wait(2000);
    assert.equal(shown, "bob");
    login = "ada";
    server.status = 0;
    finishRenewal();
    await wait(2000);
    assert.deepEqual([follower.status, shown], ["open", "ada"]);
  });

  test(`a lasting ${status} causes one renewal, and another only after an outage`, async (t) => {
    const renewToken = t.mock.fn();
    const { server, wait, follower, refuse } = await start(t, { renewToken });
    refuse(status);
    await wait(70_000);
    follower.refresh();
    await wait(100_000);
    assert.deepEqual([follower.status, renewToken.mock.callCount()], ["closed", 1]);
    for (server.status of [503, status]) {
      follower.refresh();
      await wait(100_000);
    }
    assert.deepEqual([follower.status, renewToken.mock.callCount()], ["closed", 2]);
  });

  for (const method of ["sync", "refresh"]) {
    test(`${method}() reopens after a ${status}, with the token, channels and cursor`, async (t) => {
      const options = { channels: "a", cacheToken: true };
      const { server, wait, page, follower, refuse, readRequest } = await start(t, options);
      refuse(status);
      await wait(70_000);
      follower.setChannels(["a", "b"]);
      server.status = 0;
      page.token = "new";
      await wait(10_000);
      assert.equal(follower.status, "closed");
      follower[method]();
      await wait(100);
      const [url, { headers }] = readRequest();
      assert.deepEqual(page.statuses.slice(-3), ["closed", "reconnecting", "open"]);
      assert.deepEqual(url.searchParams.getAll("channel"), ["a", "b"]);
      assert.equal(headers.get("Authorization"), "Bearer new");
      assert.equal(headers.get("Last-Event-ID"), "c0");
    });

    test(`${method}() in onError causes no loop after a ${status}`, async (t) => {
      const onError = () => follower[method]();
      const options = { load: undefined, onData() {}, onError: (e) => e.fatal && onError() };
      const { server, wait, follower, refuse } = await start(t, options);
      refuse(status);
      await wait(80_000);
      const count = server.requests.length;
      await wait(60_000);
      assert.deepEqual([follower.status, server.requests.length], ["closed", count]);
    });
  }
}

for (const [name, renewToken] of [
  ["throws", () => assert.fail("no refresh token")],
  ["hangs", () => new Promise(() => {})],
]) {
  test(`a renewal that ${name} is reported, and a later token is still used`, async (t) => {
    const options = { renewToken: t.mock.fn(renewToken), stallTimeoutMs: 8000 };
    const { server, wait, page, follower, refuse } = await start(t, options);
    refuse(401);
    await wait(20_000);
    assert.equal(options.renewToken.mock.callCount(), 1);
    assert.ok(page.errors.includes(name === "throws" ? "token_failed" : "stalled"));
    server.status = 0;
    await wait(5000);
    assert.equal(follower.status, "open");
  });
}

test("a follower reopens at most once in 5 s, and an early call is not lost", async (t) => {
  const { server, wait, follower, refuse } = await start(t);
  refuse(403);
  await wait(5000);
  server.requests.length = 0;
  for (let n = 0; n < 120; n++) {
    follower.refresh();
    await wait(100);
  }
  server.status = 0;
  await wait(5000);
  assert.deepEqual(listGaps(server.requests.map(({ at }) => at)), [5000, 5000, 5000]);
  assert.equal(follower.status, "open");
});

test("refresh() in onError causes no loop if each refusal is slow", async (t) => {
  const onError = t.mock.fn(() => follower.refresh());
  const { server, wait, follower } = await start(t, { onError });
  fetch.mock.mockImplementation(async () => {
    await new Promise((resolve) => setTimeout(resolve, 5500));
    return new Response(null, { status: 403 });
  });
  server.end();
  await wait(60_000);
  assert.deepEqual([follower.status, onError.mock.callCount()], ["closed", 2]);
});

test("refresh() in onError reopens once in each series of refusals", async (t) => {
  function onError() {
    server.status = 0;
    follower.refresh();
  }
  const { server, wait, follower, refuse } = await start(t, { onError });
  for (let series = 0; series < 3; series++) {
    refuse(403);
    await wait(10_000);
    assert.equal(follower.status, "open");
  }
});

test("close() is final, also while a reopening is due", async (t) => {
  const { server, wait, follower, refuse } = await start(t);
  refuse(403);
  await wait(5000);
  server.status = 0;
  server.requests.length = 0;
  follower.refresh();
  follower.close();
  follower.refresh();
  assert.equal(await follower.sync(), false);
  await wait(10_000);
  assert.deepEqual([follower.status, server.requests.length], ["closed", 0]);
});

for (const [status, code] of [
  [403, "revoked"],
  [400, "bad_request"],
]) {
  test(`${code} is final, and causes no renewal`, async (t) => {
    const renewToken = t.mock.fn();
    const options = { renewToken, load: undefined, onData() {} };
    const { server, wait, follower } = await start(t, options);
    fetch.mock.mockImplementationOnce(async () => Response.json({ code }, { status }));
    server.end();
    await wait(5000);
    follower.refresh();
    assert.equal(await follower.sync(), false);
    await wait(10_000);
    assert.deepEqual([follower.status, renewToken.mock.callCount()], ["closed", 0]);
  });
}

test("sync() ends a backoff, at most once in 5 s", async (t) => {
  const { server, wait, follower, refuse } = await start(t, { load: undefined, onData() {} });
  refuse(503);
  await wait(120_000);
  const count = server.requests.length;
  for (let n = 0; n < 25; n++) {
    follower.sync();
    await wait(100);
  }
  assert.equal(server.requests.length, count + 1);
  server.status = 0;
  await wait(2600);
  assert.equal(follower.status, "open");
});

test("sync() does not end the server's Retry-After", async (t) => {
  const { server, wait, follower } = await start(t);
  const headers = { "Retry-After": "20" };
  fetch.mock.mockImplementationOnce(async () => new Response(null, { status: 429, headers }));
  server.end();
  await wait(5000);
  follower.sync();
  await wait(15_000);
  assert.equal(follower.status, "reconnecting");
  await wait(5000);
  assert.equal(follower.status, "open");
});

/** The next streams have only a public channel. */
function deny(server, denied) {
  server.channels = ["public"];
  server.denied = denied;
  server.end();
}

for (const [name, open] of Object.entries({ follow, connect })) {
  for (const [login, getToken] of Object.entries({ cookie: undefined, token: () => "token" })) {
    test(`${name} renews a ${login} whenever it expires beside a public channel`, async (t) => {
      const renewToken = t.mock.fn(() => {
        server.channels = ["a", "public"];
        server.denied = {};
      });
      const options = { renewToken, getToken };
      const { server, wait, page, follower, readRequest } = await start(t, options, open);
      for (const count of [1, 2]) {
        deny(server, { a: "access_denied" });
        await wait(6000);
        assert.deepEqual([follower.status, renewToken.mock.callCount()], ["open", count]);
        assert.equal(readRequest()[1].headers.get("Last-Event-ID"), "c0");
      }
      assert.deepEqual(page.errors, []);
    });
  }
}

for (const [name, denied, renewals] of [
  ["is lost for good", { a: "access_denied" }, 1],
  ["was never allowed", { b: "access_denied" }, 1],
  ["is misspelt", { b: "unknown_namespace" }, 0],
  ["is full", { a: "subscriber_limit" }, 0],
]) {
  test(`a channel that ${name} is reported, and causes no loop`, async (t) => {
    const renewToken = t.mock.fn();
    const options = { renewToken, getToken: undefined };
    const { server, wait, page, follower } = await start(t, options, connect);
    for (let reconnects = 0; reconnects < 3; reconnects++) {
      deny(server, denied);
      await wait(10_000);
    }
    assert.deepEqual([follower.status, renewToken.mock.callCount()], ["open", renewals]);
    assert.deepEqual([page.errors.length, server.requests.length], [3, 4 + renewals]);
  });
}

test("data that was loaded without the cookie is replaced after the renewal", async (t) => {
  let shown;
  let finishRenewal;
  let login = "ada";
  const { server, wait, follower } = await start(t, {
    getToken: undefined,
    renewToken: () => new Promise((resolve) => (finishRenewal = resolve)),
    load: () => (shown = login),
  });
  login = "anonymous";
  deny(server, { a: "access_denied" });
  await wait(5000);
  follower.refresh();
  await wait(2000);
  login = "ada";
  server.channels = ["a"];
  server.denied = {};
  finishRenewal();
  await wait(2000);
  assert.equal(shown, "ada");
});

/** Denies a channel, and leaves `renewToken` pending until `logIn` is called. */
async function openLoginDialog(t, options) {
  let closeDialog;
  const renewToken = t.mock.fn(() => new Promise((resolve) => (closeDialog = resolve)));
  const started = await start(t, { ...options, renewToken }, connect);
  deny(started.server, { a: "access_denied" });
  await started.wait(8000);
  return { ...started, renewToken, logIn: () => closeDialog() };
}

for (const [login, options] of Object.entries({ cookie: { getToken: undefined }, token: {} })) {
  for (const [outcome, denied, errors] of [
    ["succeeds", {}, 1],
    ["does not help", { a: "access_denied" }, 2],
  ]) {
    test(`a public channel flows during a slow ${login} renewal that ${outcome}`, async (t) => {
      const onEvent = t.mock.fn();
      const dialog = await openLoginDialog(t, { ...options, onEvent });
      const { server, wait, page, renewToken, logIn } = dialog;
      for (const count of [1, 2, 3]) {
        server.publish("public");
        await wait(100);
        assert.equal(onEvent.mock.callCount(), count);
        await wait(20_000);
      }
      const before = server.requests.length;
      server.denied = denied;
      logIn();
      await wait(20_000);
      assert.deepEqual([server.requests.length - before, renewToken.mock.callCount()], [1, 1]);
      assert.deepEqual(page.errors, Array(errors).fill("access_denied"));
    });
  }
}

test("a slow renewal does not end the delay after a failed request", async (t) => {
  const { server, wait, refuse, logIn } = await openLoginDialog(t, { getToken: undefined });
  refuse(503);
  await wait(4500);
  const before = server.requests.length;
  logIn();
  await wait(100);
  assert.equal(server.requests.length, before);
});

for (const [name, refuse] of [
  ["a 401", (server) => Object.assign(server, { status: 401 })],
  ["a denial", (server) => Object.assign(server, { status: 0, denied: { b: "access_denied" } })],
]) {
  test(`a token that was renewed after ${name} and expires in an outage is renewed`, async (t) => {
    const outcomes = [{ status: 503 }, { status: 0, denied: {} }];
    const renewToken = t.mock.fn(() => Object.assign(server, outcomes.shift()));
    const { server, wait, page, follower } = await start(t, { renewToken });
    refuse(server).end();
    await wait(20_000);
    refuse(server);
    await wait(40_000);
    assert.deepEqual([follower.status, renewToken.mock.callCount()], ["open", 2]);
    assert.ok(!page.errors.includes("access_denied"));
  });
}

test("renewals back off if refusals and failures alternate", async (t) => {
  const renewToken = t.mock.fn();
  const { server, wait } = await start(t, { renewToken });
  let requests = 0;
  fetch.mock.mockImplementation(async () => {
    if (requests++ % 2) throw new TypeError("Failed to fetch");
    return new Response(null, { status: 401 });
  });
  server.end();
  await wait(120_000);
  assert.ok(renewToken.mock.callCount() < 20, `${renewToken.mock.callCount()} renewals`);
});

test("a channel that is denied at the first request causes a renewal", async (t) => {
  const { server, wait } = simulate(t);
  server.denied = { b: "access_denied" };
  const onError = t.mock.fn();
  const renewToken = t.mock.fn(() => (server.denied = {}));
  t.after(connect(ADDRESS, { onEvent() {}, onError, renewToken }).close);
  await wait(1000);
  const counts = [renewToken.mock.callCount(), onError.mock.callCount(), server.requests.length];
  assert.deepEqual(counts, [1, 0, 2]);
});

test("a channel that stays denied is renewed after an outage, but not after a break", async (t) => {
  const renewToken = t.mock.fn();
  const { server, wait, refuse } = await start(t, { renewToken });
  deny(server, { a: "access_denied" });
  await wait(10_000);
  server.fail();
  await wait(10_000);
  assert.equal(renewToken.mock.callCount(), 1);
  refuse(503);
  await wait(10_000);
  server.status = 0;
  await wait(40_000);
  assert.equal(renewToken.mock.callCount(), 2);
});

for (const ms of [0, 5000]) {
  test(`a renewal of ${ms} ms that trades one channel for another causes no loop`, async (t) => {
    const renewToken = t.mock.fn(async () => {
      await new Promise((resolve) => setTimeout(resolve, ms));
      server.denied = { [server.denied.a ? "b" : "a"]: "access_denied" };
    });
    const { server, wait } = await start(t, { renewToken });
    deny(server, { a: "access_denied" });
    await wait(30_000);
    assert.equal(renewToken.mock.callCount(), 1);
  });
}

for (const [name, open] of Object.entries({ follow, connect })) {
  for (const code of ["access_denied", "unknown_namespace", "subscriber_limit"]) {
    test(`${name} logs ${code} only if there is no onError`, async (t) => {
      const log = t.mock.method(console, "error", () => {});
      const { server, wait, page, follower } = await start(t, {}, open);
      deny(server, { inbox: code });
      await wait(5000);
      assert.deepEqual([page.errors, log.mock.callCount()], [[code], 0]);
      follower.close();
      t.after(open(ADDRESS, { load() {}, onEvent() {} }).close);
      await wait(1000);
      const messages = log.mock.calls.map((call) => call.arguments[0].message);
      assert.deepEqual(messages, [`Channel inbox was denied: ${code}.`]);
    });
  }
}
