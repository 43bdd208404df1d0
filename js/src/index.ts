export { Decoder, type ServerSentEvent } from "./client/decoder.js";
export { TidegateError } from "./client/errors.js";
export { type Follower, type FollowOptions, follow } from "./client/follow.js";
export { connect, type Stream } from "./client/stream.js";
export type { Address, Options, Outcome, Snapshot, Status, StreamEvent } from "./client/types.js";
