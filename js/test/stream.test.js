// Responses that a real server does not produce on demand. tests/browser covers the rest.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { connect } from "./client.js";

const RESYNC = "state_resync_required";
const frame = (id, body) =>
  `${id ? `id: ${id}\n` : ""}data: ${JSON.stringify({ v: 1, ...body })}\n\n`;
const control = (type, data) => frame(data.position, { type, data });
const resync = (position) => control(RESYNC, { channel: "a", epoch: "e", position });
const failure = (errorKind) => control("stream_error", { errorKind, error: "failed" });
const tick = (n) =>
  frame(n, { id: `${n}`, prev: `${n - 1}`, type: "tick", channel: "a", epoch: "e" });
const open = (position, linked = true, denied = {}) =>
  frame(position, {
    type: "stream_open",
    data: { channels: { a: { epoch: "e", position, linked } }, denied },
  });
const startStream = (response) => response.writeHead(200, { "Content-Type": "text/event-stream" });

/** Serves each status, body or handler once, then 204. */
async function serve(t, responses) {
  t.mock.method(Math, "random", () => 0);
  const requests = [];
  const server = createServer((request, response) => {
    const next = responses[requests.push(request.headers) - 1] ?? 204;
    if (typeof next === "number") response.writeHead(next, { "Retry-After": "0" }).end();
    else if (typeof next === "string") startStream(response).end(`retry: 1\n\n${next}`);
    else next(response);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return {
    url: `http://127.0.0.1:${server.address().port}`,
    sent: (header) => requests.map((headers) => headers[header]),
  };
}

async function consume(t, responses, options) {
  const { url, sent } = await serve(t, responses);
  const [seen, errors] = [[], []];
  const onError = (error) => errors.push(error.code);
  for await (const event of connect(url, { channels: ["a"], onError, ...options }))
    seen.push(event.id ?? event.type);
  return { seen, errors, sent };
}

test("resumes from a lone id that precedes stream_open", async (t) => {
  const { sent } = await consume(t, ["id: 7\n\n", ": heartbeat\n\n"], { lastEventId: "5" });
  assert.deepEqual(sent("last-event-id"), ["5", "7", "7"]);
});

test("resumes after errors and clean ends, and stops on 204", async (t) => {
  const truncated = open("0") + tick(1) + tick(2).trim();
  const failures = [502, 503, 429, 408, failure("draining"), (response) => response.destroy()];
  const { seen, sent } = await consume(t, [truncated, ...failures, open("1") + tick(1) + tick(2)]);
  assert.deepEqual(seen, ["1", "2"]);
  assert.deepEqual(sent("last-event-id"), [undefined, ..."11111112"]);
});

test("backoff doubles up to 30 s and resets on open", async (t) => {
  const { url } = await serve(t, [...Array(7).fill(503), open("0"), failure("draining")]);
  Math.random.mock.mockImplementation(() => 0.001);
  const timers = t.mock.method(globalThis, "setTimeout");
  await connect(url)[Symbol.asyncIterator]().next();
  const own = timers.mock.calls.filter((call) => call.stack.stack.includes("/web/client/index.js"));
  const delays = own.map((call) => call.arguments[1]).filter((ms) => ms < 100);
  assert.deepEqual(delays, [1, 2, 4, 8, 16, 30, 30, 1 + 1, 1 + 2]);
});

for (const [name, responses, error] of [
  ["403", [403], { status: 403 }],
  ["a revocation", [failure("revoked")], { code: "revoked" }],
  ["another content type", [200], { code: "invalid_stream" }],
  ["raw data", ["data: text\n\n"], { code: "invalid_stream" }],
]) {
  test(`${name} is fatal`, (t) =>
    assert.rejects(consume(t, responses, { getToken: () => "t" }), error));
}

const reply = (status, type, body) => (response) =>
  response.writeHead(status, { "Content-Type": type }).end(body);
const noBackend = reply(404, "text/plain; charset=utf-8", "404 page not found");
const maintenance = reply(200, "text/html", "<h1>Back soon</h1>");

test("resumes after a proxy's pages and truncated headers during a deploy", async (t) => {
  const deploy = [noBackend, maintenance, 200, reply(404, "text/html", "<h1>Not Found</h1>")];
  const { seen, errors, sent } = await consume(t, [
    open("0") + tick(1),
    ...deploy,
    open("1") + tick(2),
  ]);
  assert.deepEqual(seen, ["1", "2"]);
  assert.deepEqual(errors, ["http_error", "invalid_stream", "invalid_stream", "http_error"]);
  assert.deepEqual(sent("last-event-id"), [undefined, ..."111112"]);
});

test("each outage gets 20 retries of a proxy's page, and 5xx uses none", async (t) => {
  const outage = [open("0"), ...Array(20).fill([502, noBackend]).flat()];
  const { seen } = await consume(t, [...outage, ...outage, open("0") + tick(1)]);
  assert.deepEqual(seen, ["1"]);
  await assert.rejects(consume(t, [...outage, noBackend]), { status: 404, fatal: true });
});

const toLogin = (response) => response.writeHead(302, { Location: "/login" }).end();
test("a redirect to a page is reported as a probable login page", (t) =>
  assert.rejects(consume(t, [toLogin, maintenance]), {
    code: "invalid_stream",
    message: /was redirected, probably to a login page/,
  }));

for (const [name, responses, status] of [
  ["a 404 page before the stream has opened", [noBackend], 404],
  ["a JSON 404 after a reconnect", [open("0"), reply(404, "application/json", "{}")], 404],
  ["an empty 404 after a reconnect", [open("0"), 404], 404],
  ["a 403 page after a reconnect", [open("0"), reply(403, "text/html", "No")], 403],
  ["a redirect to a page after a reconnect", [open("0"), toLogin, maintenance], 200],
]) {
  test(`${name} is fatal`, (t) => assert.rejects(consume(t, responses), { status, fatal: true }));
}

test("refreshes the token only after a 401 or expiry", async (t) => {
  let n = 0;
  const responses = [401, 502, 401, open("0") + failure("token_expired")];
  const { sent } = await consume(t, responses, { getToken: async () => `${++n}` });
  assert.deepEqual(
    sent("authorization"),
    [..."12234"].map((token) => `Bearer ${token}`),
  );
});

for (const bad of ["<html>\r\n502\r\n</html>", "Ошибка", "Bad Gateway", '{"error":1}', {}]) {
  test(`outlasts the token response ${JSON.stringify(bad)}`, async (t) => {
    const tokens = [bad, bad, bad, "good"];
    const respond = (response) => {
      if (response.req.headers.authorization !== "Bearer good") response.writeHead(401).end();
      else response.writeHead(204).end();
    };
    const responses = [failure("token_expired"), ...Array(4).fill(respond)];
    const { errors } = await consume(t, responses, { token: "a", getToken: () => tokens.shift() });
    assert.deepEqual(errors, Array(3).fill("token_failed"));
  });
}

for (const [bad, status] of [
  ["", 401],
  ["", 403],
  ["Unauthorized", 401],
]) {
  test(`outlasts a ${status} for "${bad}" after a cached token has expired`, async (t) => {
    const tokens = [bad, "good\n"];
    const options = { token: "old", getToken: () => tokens.shift() };
    const { sent } = await consume(t, [401, status], options);
    assert.equal(sent("authorization").at(-1), "Bearer good");
  });
}

test("a malformed token is fatal without getToken", (t) =>
  assert.rejects(consume(t, [], { token: "a\nb" }), { code: "token_failed" }));

test("a denial is reported once a new token gets it too", async (t) => {
  const options = { token: "old", getToken: () => "new" };
  const denial = open("0", true, { b: "access_denied" });
  const { errors, sent } = await consume(t, [denial, denial], options);
  assert.deepEqual([errors, sent("authorization")[1]], [["access_denied"], "Bearer new"]);
  await assert.rejects(consume(t, [403, 403], options), { status: 403 });
});

test("a control frame in a run is not one of its events", async (t) => {
  const token = `id: 1_1abcde.${"x".repeat(24)}\ndata: a\n\n`;
  const body = `${token}event: stream_error\n${failure("revoked")}`;
  await assert.rejects(consume(t, [body]), { code: "revoked" });
});

test("reconnects when the body or the headers stall", async (t) => {
  const responses = [(response) => startStream(response).write("retry: 1\n\n"), () => {}];
  const { errors } = await consume(t, responses, { stallTimeoutMs: 200 });
  assert.deepEqual(errors.slice(0, 2), ["stalled", "stalled"]);
});

test("reports a gap between connections", async (t) => {
  const { seen, errors } = await consume(t, [open("0") + tick(1), open("2") + tick(3) + tick(4)]);
  assert.deepEqual(seen, ["1", RESYNC, "3", "4"]);
  assert.deepEqual(errors, ["chain_broken"]);
});

for (const [name, responses, expected] of [
  ["within a connection", [open("0") + tick(2)], [RESYNC, "2"]],
  ["that no event follows", [open("0") + tick(1), open("2")], ["1", RESYNC]],
  ["into another epoch", [open("5"), open("2").replace('"e"', '"f"')], [RESYNC]],
]) {
  test(`reports a gap ${name}`, async (t) =>
    assert.deepEqual((await consume(t, responses)).seen, expected));
}

const openWithoutA = (denied) => frame("", { type: "stream_open", data: { channels: {}, denied } });
const DENIAL = openWithoutA({ a: "access_denied" });
for (const [name, absence, start, expected] of [
  ["was denied resyncs after a gap", DENIAL, 2, ["1", RESYNC, "3"]],
  ["was denied continues without a gap", DENIAL, 1, ["1", "2"]],
  ["the server had left out starts anew", openWithoutA({}), 2, ["1", "3"]],
]) {
  test(`a channel that ${name}`, async (t) => {
    const responses = [open("0") + tick(1), absence, open(`${start}`) + tick(start + 1)];
    assert.deepEqual((await consume(t, responses)).seen, expected);
  });
}

test("a channel that setChannels had removed starts anew", async (t) => {
  const { url } = await serve(t, [open("0") + tick(1), open("5") + tick(6)]);
  const onStatus = (status) => status === "idle" && stream.setChannels("a");
  const stream = connect(url, { channels: "a", onStatus });
  const seen = [];
  for await (const event of stream) {
    seen.push(event.id ?? event.type);
    if (event.id === "1") stream.setChannels([]);
  }
  assert.deepEqual(seen, ["1", "6"]);
});

test("a connection that starts earlier repeats no event", async (t) => {
  const replay = open("0") + tick(1) + tick(2);
  assert.deepEqual((await consume(t, [replay, replay + tick(3)])).seen, ["1", "2", "3"]);
});

test("an unlinked channel may start later on the next connection", async (t) => {
  const { seen } = await consume(t, [open("0", false) + tick(1), open("2", false) + tick(3)]);
  assert.deepEqual(seen, ["1", "3"]);
});

test("allows gaps in unlinked channels and reports denied ones", async (t) => {
  const { seen, errors } = await consume(t, [open("0", false, { b: "access_denied" }) + tick(3)]);
  assert.deepEqual([seen, errors], [["3"], ["access_denied"]]);
});

test("retries load until the snapshot is recent enough", async (t) => {
  const results = [undefined, { position: "2" }, { position: "5" }];
  const body = open("0") + resync("4") + tick(5) + tick(6);
  const { seen, errors } = await consume(t, [body], { load: () => results.shift() });
  assert.deepEqual(seen, [RESYNC, "channel_snapshot", "6"]);
  assert.deepEqual(errors, ["load_failed", "load_failed"]);
});

test("continues a replay that exceeded its budget", async (t) => {
  const first = tick(1) + control(RESYNC, { reason: "replay_budget_exceeded" }) + tick(9);
  assert.deepEqual((await consume(t, [first, tick(2)])).seen, ["1", "2"]);
});

test("a failing handler closes the stream before its event", async (t) => {
  const { url } = await serve(t, [open("0") + tick(1) + tick(2)]);
  let stream;
  const error = await new Promise((onError) => {
    stream = connect(url, { onError, onEvent: async ({ id }) => assert.equal(id, "1") });
  });
  assert.deepEqual([error.code, stream.status, stream.cursor], ["handler_failed", "closed", "1"]);
});

test("aborting ends a long delay", async (t) => {
  const controller = new AbortController();
  const options = {
    signal: controller.signal,
    onStatus: () => setImmediate(() => controller.abort()),
  };
  const { sent } = await consume(t, ["retry: 99999999999\n\n"], options);
  assert.equal(sent("accept").length, 1);
});

test("a string is one channel", async (t) => {
  const { url } = await serve(t, []);
  const stream = connect(url, { channels: "news" });
  t.after(() => stream.close());
  assert.deepEqual(stream.channels, ["news"]);
  stream.setChannels("sport");
  assert.deepEqual(stream.channels, ["sport"]);
});
