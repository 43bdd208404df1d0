// Tidegate client, Apache-2.0. Generated from js/src by `make js`.
import { type ConnectionOptions } from "./connection.js";
import { type Loader, type LoadOptions } from "./loader.js";
import { type Stream } from "./stream.js";
import type { Address, Options } from "./types.js";
/** Without `load`, the data is the result of the query that the route returns. */
export interface FollowOptions<T> extends Omit<Options, "load">, Partial<LoadOptions<T>> {
}
export interface Follower extends Pick<Stream, "status" | "setChannels"> {
    /**
     * Loads again without waiting for `minInterval`, but after the load in progress. Like `sync`, it
     * reopens a stream that a 401 or 403 has closed.
     */
    refresh(): void;
    /**
     * Resolves to true once `onData` has data that was read after this call, and to false after a
     * failure, a timeout or `close()`. Await it after a write. Never rejects.
     */
    sync(): Promise<boolean>;
    /** Closes the stream and stops loading. */
    close(): void;
}
/** Keeps data current: loads it when the stream opens, and after events and resyncs. */
export declare function follow<T>(url: Address, options: FollowOptions<T>): Follower;
interface Watcher extends Pick<Loader, "setAudience" | "retry"> {
    /** `isSideEffect` is true for an event that a refresh has published. */
    invalidate(isSideEffect?: boolean): void;
    /** Called when the stream first opens. Returns whether the data needs no first load. */
    isCurrent?(): boolean;
}
/** Opens a stream that invalidates `loader` whenever the data may have changed. */
export declare function watchChanges(url: Address, options: ConnectionOptions, loader: Watcher): Omit<Follower, "refresh" | "sync">;
export {};
