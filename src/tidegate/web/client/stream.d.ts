// Tidegate client, Apache-2.0. Generated from js/src by `make js`.
import type { Address, Options, Outcome, Status, StreamEvent } from "./types.js";
export interface Stream extends AsyncIterable<StreamEvent> {
    readonly status: Status;
    /** The position after the last event that the consumer finished handling. */
    readonly cursor: string;
    readonly channels: readonly string[];
    /** Set when a run's final event arrives. */
    readonly outcome: Outcome | undefined;
    /** Reconnects at the cursor, so the channels that remain lose no event. */
    setChannels(channels: string | readonly string[]): void;
    close(): void;
}
/** Opens a stream: at once if `onEvent` is given, otherwise when iteration starts. */
export declare function connect(url: Address, options?: Options): Stream;
