export { Decoder, type ServerSentEvent } from "./decoder.js";
export { TidegateError } from "./errors.js";
export { connect, type Stream } from "./stream.js";
export type { Options, Snapshot, Status, StreamEvent } from "./types.js";
