// Tidegate client, Apache-2.0. Generated from js/src by `make js`.
import type { Options, StreamEvent } from "./types.js";
/** Keeps the JSON of a query's result, to apply the differences that the server sends. */
export declare class ResultText {
    #private;
    /** Turns a `query_diff` into its `query_result`. Returns false if it is for another result. */
    accept(frame: StreamEvent, envelope: string, reviver: Options["reviver"]): boolean;
    /** Adds the result's time to a cursor that lacks it, so that no poll brings an older result. */
    extend(cursor: string): string;
}
