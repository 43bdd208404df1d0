// Tidegate client, Apache-2.0. Generated from js/src by `make js`.
/** Stands for any redirect that was not followed, because browsers hide its status. */
export declare const REDIRECT_STATUS = 302;
/** Requests `url` without following a redirect. Rejects after a network error. */
export declare function isRedirected(url: URL | string, init: RequestInit): Promise<boolean>;
/** Remembers where the requests for one URL have ended. */
export declare class RedirectGuard {
    #private;
    /** Where a redirect led when the URL last worked. Empty without one, and unset until it works. */
    workingTarget: string | undefined;
    get hasDeadEnd(): boolean;
    /** When the pause after the latest dead end is over. */
    get pauseEndsAt(): number;
    noteSuccess(target: string): void;
    noteDeadEnd(): void;
    /** Returns whether to follow the URL's redirect in spite of a dead end. */
    mayFollow(init: RequestInit): Promise<boolean>;
}
/** Like `fetch`, but rejects with `REDIRECT_STATUS` if it cannot or must not follow a redirect. */
export declare function fetchStream(url: URL, init: RequestInit, guard: RedirectGuard): Promise<Response>;
