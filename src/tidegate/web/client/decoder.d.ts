// Tidegate client, Apache-2.0. Generated from js/src by `make js`.
export interface ServerSentEvent {
    type: string;
    data: string;
    id: string;
}
/** An incremental WHATWG event stream parser for one response. */
export declare class Decoder {
    #private;
    lastEventId: string;
    readonly maxEventLength: number;
    /** The server's reconnection time in milliseconds, once it has sent one. */
    retry: number | undefined;
    /** Receives the text of each comment line. */
    onComment: ((text: string) => void) | undefined;
    constructor(lastEventId?: string, maxEventLength?: number);
    feed(chunk: Uint8Array): ServerSentEvent[];
}
