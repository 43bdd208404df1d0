// Channels that the server stores under a hash.
import assert from "node:assert/strict";
import { test } from "node:test";
import { connect } from "./client.js";
import { simulate } from "./simulation.js";

async function read(t, options) {
  const { server, wait } = simulate(t);
  Object.assign(server, {
    channels: ["room:~1", "constructor"],
    denied: { "hall:~2": "unknown_namespace" },
    names: { "room:~1": "room:café", "hall:~2": "hall:é" },
  });
  const frames = [];
  const errors = [];
  const note = (frame) => frames.push(frame);
  const onError = ({ message }) => errors.push(message);
  const stream = connect("http://127.0.0.1/live", {
    onEvent: note,
    onControl: note,
    onError,
    ...options,
  });
  t.after(stream.close);
  await wait(50);
  server.publish("room:~1", { data: { channel: "room:~1" } });
  server.publish("constructor");
  await wait(50);
  return { frames, errors };
}

test("every frame and error has the application's name", async (t) => {
  const { frames, errors } = await read(t, { lastEventId: "c0" });
  const [opening, replayed, , event, other] = frames;
  assert.deepEqual(Object.keys(opening.data.channels), ["room:café", "constructor"]);
  assert.deepEqual(errors, ["Channel hall:é was denied: unknown_namespace."]);
  assert.deepEqual([replayed.channel, replayed.data.channel], ["room:café", "room:café"]);
  assert.deepEqual([event.channel, event.data.channel], ["room:café", "room:~1"]);
  assert.equal(other.channel, "constructor");
});

for (const name of ["room:café", "room:~1"]) {
  test(`a page that asks for ${name} receives that name`, async (t) => {
    const { frames } = await read(t, { channels: [name] });
    assert.equal(frames[1].channel, name);
  });
}

test("the gateway's route takes only valid names", () => {
  const open = () => connect("http://127.0.0.1/v1/stream", { channels: "room:café" });
  assert.throws(open, /Invalid channel/);
});
