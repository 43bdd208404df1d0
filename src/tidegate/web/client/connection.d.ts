// Tidegate client, Apache-2.0. Generated from js/src by `make js`.
import { TidegateError } from "./errors.js";
import { fetchStream, RedirectGuard } from "./redirects.js";
import type { ResultText } from "./results.js";
import type { EarlyRetry } from "./retries.js";
import type { QuerySync } from "./sync.js";
import type { Address, Options, Outcome, Status, StreamEvent } from "./types.js";
/** Not public. */
export interface ConnectionOptions extends Options {
    /** Called when a request opens, unless it has the previous login and channels, and no gap. */
    onRestart?: (sameChannels: boolean) => void;
    /**
     * Called before that, with each large audience's size, and the application's names. Both are by
     * stored channel. The request updates the sizes.
     */
    onAudiences?: (sizes: Map<string, number>, names: Map<string, string>) => void;
    /** Whether to ask for polls if a proxy holds the stream back. */
    avoidsBuffering?: boolean;
    /** Asks for the differences between a query's results, and applies them. */
    results?: ResultText;
    /** Lets `sync()` replace the current request. */
    sync?: QuerySync;
    /** Lets a follower end a backoff, and reopen after a refusal. */
    earlyRetry?: EarlyRetry;
    /** Lets a follower see that the stream is redirected. */
    guard?: RedirectGuard;
    /** Whether `renewToken` has supplied `token`, so that the first denials need no renewal. */
    isRenewed?: boolean;
    /** Replaces `fetchStream`. */
    send?: typeof fetchStream;
}
/** With the backoff, these take about five minutes. */
export declare const MAX_PROXY_RETRIES = 20;
/** A stream that carries the results of a query has this channel. */
export declare const QUERY_CHANNEL = "tidegate-idle:query";
/** Reads frames over successive HTTP requests, each resuming at the cursor. */
export declare class Connection {
    #private;
    status: Status;
    cursor: string;
    channels: string[] | undefined;
    outcome: Outcome | undefined;
    /** How many more pages of a proxy are retried. None until the URL is known to be a stream. */
    proxyRetries: number;
    constructor(url: Address, options: ConnectionOptions);
    setChannels(channels: string | readonly string[]): void;
    close(): void;
    /** Ends when the connection is closed. Throws fatal errors and reports the others. */
    frames(): AsyncGenerator<StreamEvent>;
}
/** Returns the names sorted and without duplicates. An application's own route takes any text. */
export declare function checkChannels(channels: string | readonly string[], url: URL): string[];
/** Returns whether another token could help. A revocation is final. */
export declare function isRefusal({ status, code }: Pick<TidegateError, "status" | "code">): boolean;
