// Tidegate client, Apache-2.0. Generated from js/src by `make js`.
export { Decoder, type ServerSentEvent } from "./decoder.js";
export { TidegateError } from "./errors.js";
export { type Follower, type FollowOptions, follow } from "./follow.js";
export { connect, type Stream } from "./stream.js";
export type { Address, Options, Outcome, Snapshot, Status, StreamEvent } from "./types.js";
