// Tidegate client, Apache-2.0. Generated from js/src by `make js`.
import type { StreamEvent } from "./types.js";
export declare class QuerySync {
    #private;
    /** Ends the current request or pause. The connection sets it. */
    reconnect: () => void;
    /** Resolves to whether a result has arrived whose evaluation started after this call. */
    request(): Promise<boolean>;
    /** Called for each request. */
    addHeader(headers: Headers): void;
    /** The longest pause before the next poll. */
    get maxPollDelay(): number;
    /** Reads a control frame. Returns whether it was only for this class. */
    consume({ type, data }: StreamEvent): boolean;
    /** Answers the calls of the current request, if it has any. */
    finish(succeeded: boolean): void;
}
