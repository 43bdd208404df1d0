// A clock and a server in memory, for behaviour that takes minutes.

/** Returns a function that advances the clock and runs the timers that are due. */
function replaceClock(t) {
  const timers = new Set();
  const originals = [Date.now, setTimeout, clearTimeout];
  let now = 0;
  Date.now = () => now;
  globalThis.clearTimeout = (timer) => timers.delete(timer);
  globalThis.setTimeout = (run, ms = 0) => {
    const timer = { run, at: now + ms };
    timers.add(timer);
    return timer;
  };
  t.after(() => {
    [Date.now, globalThis.setTimeout, globalThis.clearTimeout] = originals;
  });
  return (ms) => {
    now += ms;
    for (const timer of timers) if (timer.at <= now && timers.delete(timer)) timer.run();
  };
}

/** Replaces the timers and `fetch`. Each request opens `server.channels` unless `status` is set. */
export function simulate(t) {
  const tick = replaceClock(t);
  let seed = 1;
  t.mock.method(Math, "random", () => {
    seed = (seed * 16807) % 2147483647;
    return seed / 2147483647;
  });
  let body;
  let position = 0;
  const missed = [];
  const write = (frame) =>
    body.enqueue(Buffer.from(`id: c${position}\ndata: ${JSON.stringify({ v: 1, ...frame })}\n\n`));
  const server = {
    channels: ["a"],
    denied: {},
    /** The application's name of each hashed channel. */
    names: undefined,
    recovered: true,
    headers: {},
    status: 0,
    /** Whether each response holds what its cursor missed and ends, as under WSGI. */
    polls: false,
    pollMs: 2000,
    /** Once set, the request chooses `polls`. While true, a proxy holds streams back. */
    buffered: undefined,
    /** Whether it streams under WSGI unless the request asks for a poll. */
    pushes: false,
    /** The time and the signal of each request. */
    requests: [],
    /** The size of each large audience, which every response starts with. */
    audiences: {},
    announce: (channel, size) => body.enqueue(Buffer.from(`: audience ${size} ${channel}\n\n`)),
    publish(channel = "a", fields = {}) {
      const frame = { id: `${++position}`, type: "tick", channel, ...fields };
      if (server.polls) missed.push(frame);
      else write(frame);
    },
    end: () => body.close(),
    fail: () => body.error(new TypeError("Load failed")),
  };
  t.mock.method(globalThis, "fetch", async (url, { headers, signal }) => {
    server.requests.push({ at: Date.now(), signal });
    if (server.status) return new Response(null, { status: server.status });
    const letsClientChoose = server.pushes || server.buffered !== undefined;
    if (letsClientChoose) server.polls = url.searchParams.has("tidegate_poll");
    if (server.buffered && !server.polls) return new Promise(() => {});
    const stream = new ReadableStream({ start: (controller) => (body = controller) });
    if (server.pushes && !server.polls) body.enqueue(Buffer.from(": push\n\n"));
    const resumes = headers.has("Last-Event-ID");
    const start = { position: "", recovered: resumes && server.recovered };
    const channels = Object.fromEntries(server.channels.map((name) => [name, start]));
    for (const entry of Object.entries(server.audiences)) server.announce(...entry);
    const { denied, names, polls } = server;
    write({ type: "stream_open", data: { channels, denied, names, poll: polls } });
    missed.splice(0).forEach(write);
    for (const channel of resumes ? server.channels : []) {
      write({ type: "replay_complete", data: { channel } });
    }
    if (server.polls) {
      body.enqueue(Buffer.from(`retry: ${server.pollMs}\n\n`));
      body.close();
    }
    const type = { "Content-Type": "text/event-stream" };
    return new Response(stream, { headers: { ...type, ...server.headers } });
  });

  async function wait(ms) {
    for (let passed = 0; passed < ms; passed += 10) {
      await new Promise(setImmediate);
      tick(10);
    }
    await new Promise(setImmediate);
  }
  return { server, wait, tick };
}

export const listGaps = (times) => times.slice(1).map((time, n) => time - times[n]);
