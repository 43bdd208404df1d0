// Tidegate client, Apache-2.0. Generated from js/src by `make js`.
export declare class TidegateError extends Error {
    /** The server's error code, or one of the client's, such as `network` or `chain_broken`. */
    readonly code: string;
    /** Whether the error closes the stream. */
    readonly fatal: boolean;
    /** The HTTP status, if a response caused the error. */
    readonly status?: number | undefined;
    name: string;
    constructor(
    /** The server's error code, or one of the client's, such as `network` or `chain_broken`. */
    code: string, message: string, 
    /** Whether the error closes the stream. */
    fatal?: boolean, 
    /** The HTTP status, if a response caused the error. */
    status?: number | undefined);
}
/** The stream is open without a channel. Nothing else shows that, so it is never dropped silently. */
export declare class ChannelDenied extends TidegateError {
}
export declare function wrapError(cause: unknown, code: string, fatal?: boolean): TidegateError;
