// Tidegate client, Apache-2.0. Generated from js/src by `make js`.
export declare class EarlyRetry {
    #private;
    /** Ends the current wait as soon as that is allowed. Returns false if there is none. */
    request(): boolean;
    /** Starts a wait that `wake` ends. `minMs` is the server's Retry-After. */
    startWait(wake: () => void, minMs?: number): void;
    /** Reports a refusal, and waits for `request` or `endWait`. */
    awaitReopening(report: () => void): Promise<void>;
    /** Called when a stream opens. */
    forgetRefusal(): void;
    endWait(): void;
}
