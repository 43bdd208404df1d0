// Tidegate client, Apache-2.0. Generated from js/src by `make js`.
import { type TidegateError } from "./errors.js";
/** The default of `minInterval`. */
export declare const MIN_INTERVAL_MS = 1000;
export interface LoadOptions<T> {
    /** Returns the current data, or throws. `signal` aborts on close and after `stallTimeoutMs`. */
    load: (context: {
        signal: AbortSignal;
    }) => T | Promise<T>;
    /** Receives the result of each load. */
    onData?: (data: T) => unknown;
    /** The shortest pause between loads, in milliseconds. Default: 1,000. */
    minInterval?: number;
    /** The server's time for one load, which paces a large audience. Default: the round trip. */
    loadMs?: number;
    stallTimeoutMs?: number;
}
export interface Loader {
    /** Loads after the pause that follows the previous load, when it is this page's turn. */
    invalidate(): void;
    /** Sets how many pages get the same calls of `invalidate` from now on; 0 for a few. */
    setAudience(size: number): void;
    /** Loads without a pause, after the load in progress. */
    refresh(): void;
    /** Loads after the usual pause, without waiting for a turn. Not settled by `close`. */
    sync(): Promise<boolean>;
    /** Paces the next loads as if one had taken this long. */
    assumeDuration(roundTripMs: number, serverMs: number): void;
    /** Ends the backoff after a failed load, but not the usual pause. */
    retry(): void;
    close(): void;
}
/** While `holdsRetries` returns true, a failed load waits for `retry`, `refresh` or `sync`. */
export declare function createLoader<T>({ load, onData, minInterval, loadMs, stallTimeoutMs }: LoadOptions<T>, report: (error: TidegateError) => void, readServerMs?: (data: T) => number | undefined, holdsRetries?: () => boolean): Loader;
