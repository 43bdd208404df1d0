// Tidegate client, Apache-2.0. Generated from js/src by `make js`.
import { type Stream } from "./stream.js";
import type { Options, StreamEvent } from "./types.js";
export interface SharedOptions extends Omit<Options, "lastEventId" | "tail" | "from" | "tags" | "load" | "signal" | "reviver" | "renewToken"> {
    /** The user's id. Tabs with the same URL, name and JWT subject share a connection. */
    name: string;
    channels: string | readonly string[];
    /** Not awaited: one tab must not delay the others. */
    onEvent: (event: StreamEvent) => void;
}
export type SharedStream = Pick<Stream, "status" | "channels" | "setChannels" | "close">;
/** Like `connect`, which it falls back to where Web Locks are unavailable. */
export declare function connectShared(url: string | URL, options: SharedOptions): SharedStream;
