import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { Decoder } from "./client.js";

const { cases, retry } = JSON.parse(
  readFileSync(new URL("../../tests/sse/sse_conformance_cases.json", import.meta.url)),
);

for (const { name, chunks_hex, expect } of cases) {
  test(name, () => {
    const given = chunks_hex.map((hex) => Buffer.from(hex, "hex"));
    const bytes = Buffer.concat(given);
    const halves = [...bytes.keys()].map((at) => [bytes.subarray(0, at), bytes.subarray(at)]);
    for (const chunks of [given, [...bytes].map((byte) => Buffer.of(byte)), ...halves]) {
      const decoder = new Decoder();
      const events = chunks.flatMap((chunk) => decoder.feed(chunk));
      assert.deepEqual(
        events.map(({ type, data, id }) => [type, data, id]),
        expect,
      );
    }
  });
}

test("retry accepts only ASCII digits", () => {
  for (const { line_hex, expect_ms } of retry) {
    const decoder = new Decoder();
    decoder.feed(Buffer.from(`${line_hex}0a`, "hex"));
    assert.equal(decoder.retry ?? null, expect_ms);
  }
});

test("event size is limited", () => {
  for (const text of ["x".repeat(21), "data:x\n".repeat(21)]) {
    assert.throws(() => new Decoder("", 20).feed(Buffer.from(text)), { code: "event_too_large" });
  }
});
