import { crc32 } from "./checksum.js";
import type { Options, StreamEvent } from "./types.js";

/** New text, or the start and length of bytes to copy from the previous result's UTF-8. */
type Step = string | [start: number, length: number];

const RESULT_KEY = '"result":';
/** The id of a poll's last frame has two more parts; see queries/delivery/polling.py. */
const PLAIN_CURSOR = /^[^.]+\.[^.]+$/;

/** Keeps the JSON of a query's result, to apply the differences that the server sends. */
export class ResultText {
  /** As the server wrote it. Parsing and encoding it again could change numbers and key order. */
  #text = "";
  /** The server's time of that result. */
  #time: unknown;

  /** Turns a `query_diff` into its `query_result`. Returns false if it is for another result. */
  accept(frame: StreamEvent, envelope: string, reviver: Options["reviver"]): boolean {
    if (frame.type === "query_result") {
      const start = envelope.indexOf(RESULT_KEY) + RESULT_KEY.length;
      this.#text = envelope.slice(start, envelope.lastIndexOf('},"_meta":'));
    } else if (frame.type === "query_diff") {
      // Without the reviver, which is for the application's values.
      const { edits, checksum } = JSON.parse(envelope).data;
      const text = edits.reduce(applyEdit, this.#text);
      if (crc32(text) !== checksum) return false;
      this.#text = text;
      frame.type = "query_result";
      frame.data = JSON.parse(`{${RESULT_KEY}${text}}`, reviver);
    } else return true;
    this.#time = /(\d+)\}\}$/.exec(envelope.slice(-20))?.[1];
    return true;
  }

  /** Adds the result's time to a cursor that lacks it, so that no poll brings an older result. */
  extend(cursor: string): string {
    return this.#time && PLAIN_CURSOR.test(cursor) ? `${cursor}.0.${this.#time}` : cursor;
  }
}

function applyEdit(text: string, steps: Step[]): string {
  const bytes = new TextEncoder().encode(text);
  const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
  const read = (step: Step) =>
    typeof step === "string" ? step : decoder.decode(bytes.subarray(step[0], step[0] + step[1]));
  return steps.map(read).join("");
}
