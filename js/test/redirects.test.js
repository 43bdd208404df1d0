// Redirects over many minutes, on a simulated clock. tests/browser/test_redirects.py has real ones.
import assert from "node:assert/strict";
import { test } from "node:test";
import { follow } from "./client.js";
import { simulate } from "./simulation.js";

const LIVE = "http://127.0.0.1/live";
const TARGET = "http://127.0.0.1/live/";
const LOGIN = "http://127.0.0.1/login";
const PROVIDER = "http://localhost/login";

/** Follows LIVE. `redirects` maps URLs to their targets, and `fetch` treats them as a browser does. */
function start(t, redirects = {}) {
  const { server, wait } = simulate(t);
  const site = { logins: 0, loginStatus: 200, loads: 0, failsLoads: false, requested: [] };
  const openStream = fetch;
  globalThis.location = new URL(LIVE);
  t.after(() => delete globalThis.location);
  globalThis.fetch = async (address, init) => {
    const [first] = `${address}`.split("?");
    site.requested.push(first);
    const redirected = first in redirects;
    if (redirected && init.redirect === "manual") return { type: "opaqueredirect" };
    let url = first;
    while (url in redirects) url = redirects[url];
    if (url.endsWith("/login")) site.logins++;
    if (url === PROVIDER) throw new TypeError("Failed to fetch");
    const response =
      url === LOGIN
        ? new Response("Log in", { status: site.loginStatus })
        : await openStream(new URL(url), init);
    return Object.defineProperties(response, {
      url: { value: url },
      redirected: { value: redirected },
    });
  };
  function load() {
    site.loads++;
    if (site.failsLoads) throw new Error("The response is not JSON.");
  }
  const follower = follow(LIVE, { load, getToken: () => "token", onError() {} });
  t.after(follower.close);
  return { server, wait, site, redirects, follower };
}

for (const login of [PROVIDER, LOGIN]) {
  test(`a stream loads ${login} once, and resumes after the login`, async (t) => {
    const { server, wait, site, redirects, follower } = start(t);
    await wait(100);
    site.loginStatus = 401;
    redirects[LIVE] = login;
    server.end();
    await wait(200_000);
    delete redirects[LIVE];
    await wait(35_000);
    assert.deepEqual([site.logins, follower.status], [1, "open"]);
  });
}

test("a URL that has never worked is followed after growing pauses", async (t) => {
  const { wait, site, redirects, follower } = start(t, { [LIVE]: PROVIDER });
  await wait(175_000);
  redirects[LIVE] = TARGET;
  await wait(75_000);
  assert.deepEqual([site.logins, follower.status], [2, "open"]);
});

test("a URL that moves during a dead end is followed after ten minutes", async (t) => {
  const { server, wait, site, redirects, follower } = start(t);
  await wait(100);
  redirects[LIVE] = PROVIDER;
  server.end();
  await wait(590_000);
  redirects[LIVE] = TARGET;
  await wait(60_000);
  assert.deepEqual([site.logins, follower.status], [1, "open"]);
});

test("a failed load that has waited is repeated after the pause", async (t) => {
  const { server, wait, site, redirects, follower } = start(t);
  await wait(100);
  site.failsLoads = true;
  server.publish();
  redirects[LIVE] = PROVIDER;
  server.end();
  await wait(30_000);
  redirects[LIVE] = TARGET;
  site.failsLoads = false;
  site.loads = 0;
  await wait(560_000);
  assert.equal(site.loads, 0);
  await wait(60_000);
  assert.deepEqual([site.loads > 0, site.logins, follower.status], [true, 1, "open"]);
});

test("a target that needs no login causes one early attempt", async (t) => {
  const { server, wait, site, redirects } = start(t, { [LIVE]: TARGET });
  await wait(100);
  redirects[LIVE] = PROVIDER;
  server.end();
  await wait(100_000);
  assert.equal(site.logins, 2);
});

for (const status of [401, 503]) {
  test(`a stream's own ${status} behind a redirect is retried as usual`, async (t) => {
    const { server, wait, follower } = start(t, { [LIVE]: TARGET });
    for (let outages = 0; outages < 2; outages++) {
      server.status = status;
      await wait(10_000);
      server.status = 0;
      await wait(20_000);
      assert.equal(follower.status, "open");
      server.end();
    }
  });
}

test("a target on another origin never gets a request with the token", async (t) => {
  const { server, wait, site, redirects } = start(t, { [LIVE]: "http://localhost/live" });
  await wait(100);
  redirects[LIVE] = PROVIDER;
  server.end();
  await wait(20_000);
  assert.deepEqual([...new Set(site.requested)], [LIVE]);
});

for (const [cause, isRetried] of [
  [503, true],
  [403, false],
  [LOGIN, false],
  [PROVIDER, false],
]) {
  test(`after ${cause}, a failed load ${isRetried ? "is retried" : "waits"}`, async (t) => {
    const { server, wait, site, redirects, follower } = start(t);
    await wait(100);
    site.failsLoads = true;
    server.publish();
    if (typeof cause === "number") server.status = cause;
    else redirects[LIVE] = cause;
    server.end();
    await wait(10_000);
    site.loads = 0;
    await wait(60_000);
    assert.equal(site.loads > 0, isRetried);
    site.loads = 0;
    follower.refresh();
    await wait(100);
    assert.equal(site.loads, 1);
  });
}
