import assert from "node:assert/strict";
import { test } from "node:test";
import { follow } from "./client.js";
import { simulate } from "./simulation.js";

/** A page with a follower. While `page.isCut` is set, its requests and loads fail. */
async function openPage(t) {
  const { server, wait } = simulate(t);
  const window = new EventTarget();
  globalThis.document = new EventTarget();
  globalThis.addEventListener = window.addEventListener.bind(window);
  globalThis.removeEventListener = window.removeEventListener.bind(window);
  const page = { errors: [], isCut: false, wait };
  const load = async () => {
    if (page.isCut) throw new TypeError("Load failed");
  };
  const send = fetch;
  globalThis.fetch = (...request) => load().then(() => send(...request)); // `simulate` restores it
  const onError = ({ code }) => page.errors.push(code);
  const loadData = () => (page.loadError ? Promise.reject(page.loadError) : load());
  page.follower = follow("http://server/live", { load: loadData, onError, keepOpen: true });
  t.after(() => {
    page.follower.close();
    delete globalThis.document;
    delete globalThis.addEventListener;
    delete globalThis.removeEventListener;
  });
  page.navigate = () => window.dispatchEvent(new Event("beforeunload"));
  page.restore = () => window.dispatchEvent(new Event("pageshow"));
  page.cut = () => {
    page.isCut = true;
    server.fail();
    page.follower.refresh();
  };
  await wait(3000);
  return page;
}

test("a failure soon after a navigation that aborted nothing is reported", async (t) => {
  const page = await openPage(t);
  page.navigate();
  await page.wait(1500);
  page.cut();
  await page.wait(100);
  assert.deepEqual(page.errors.sort(), ["load_failed", "network"]);
});

test("the failures during a slow navigation are not reported, but later ones are", async (t) => {
  const page = await openPage(t);
  page.navigate();
  page.cut();
  await page.wait(29_000);
  assert.deepEqual(page.errors, []);
  await page.wait(40_000);
  assert.ok(page.errors.includes("network"));
});

test("a page that stays reports failures again once it has reconnected", async (t) => {
  const page = await openPage(t);
  page.navigate();
  page.cut();
  await page.wait(100);
  page.isCut = false;
  await page.wait(5000);
  assert.deepEqual([page.follower.status, page.errors], ["open", []]);
  page.cut();
  await page.wait(100);
  assert.ok(page.errors.includes("network"));
});

for (const [error, expected] of [
  [new Error("The orders returned HTTP 500."), ["load_failed"]],
  [new SyntaxError("Unexpected token '<'"), ["load_failed"]],
  [new DOMException("The operation was aborted.", "AbortError"), []],
  [Object.assign(new Error("Network Error"), { name: "AxiosError" }), []],
]) {
  test(`after a download, a load's ${error.name} reports [${expected}]`, async (t) => {
    const page = await openPage(t);
    page.navigate();
    page.loadError = error;
    page.follower.refresh();
    await page.wait(100);
    assert.deepEqual(page.errors, expected);
  });
}

test("a page that returns from the back/forward cache reports an outage", async (t) => {
  const page = await openPage(t);
  page.navigate();
  page.cut();
  await page.wait(2000);
  page.restore();
  await page.wait(10_000);
  assert.ok(page.errors.includes("network"));
});

test("the return is noticed although the page has closed an earlier follower", async (t) => {
  const page = await openPage(t);
  const earlier = page.follower;
  const onError = ({ code }) => page.errors.push(code);
  page.follower = follow("http://server/live", { load() {}, onError, keepOpen: true });
  await page.wait(3000);
  earlier.close();
  page.navigate();
  page.cut();
  await page.wait(2000);
  assert.deepEqual(page.errors, []);
  page.restore();
  await page.wait(10_000);
  assert.ok(page.errors.includes("network"));
});
