// Lets `sync()` and `refresh()` end a follower's wait: a backoff, or the time after a refusal.

/** An application may call them in a loop, so they cause at most one request in this time. */
const MIN_GAP_MS = 5000;

export class EarlyRetry {
  /** Set while the connection waits. */
  #wake: (() => void) | undefined;
  /** The earliest time at which `request` may end that wait. */
  #allowedAt = 0;
  /** Set from a call of `request` until the wait ends. */
  #timer: ReturnType<typeof setTimeout> | undefined;
  /** When a call of `request` last ended a wait. */
  #retriedAt = -Infinity;
  /** Set from a refusal until a stream opens. */
  #wasRefused = false;

  /** Ends the current wait as soon as that is allowed. Returns false if there is none. */
  request(): boolean {
    if (!this.#wake) return false;
    this.#timer ??= setTimeout(() => {
      this.#retriedAt = Date.now();
      this.endWait();
    }, this.#allowedAt - Date.now());
    return true;
  }

  /** Starts a wait that `wake` ends. `minMs` is the server's Retry-After. */
  startWait(wake: () => void, minMs = 0): void {
    const now = Date.now();
    this.#wake = wake;
    // The system's clock may have been set back.
    this.#allowedAt = Math.max(Math.min(this.#retriedAt, now) + MIN_GAP_MS, now + minMs);
  }

  /** Reports a refusal, and waits for `request` or `endWait`. */
  awaitReopening(report: () => void): Promise<void> {
    return new Promise((wake) => {
      // `onError` may call `refresh()`. If that counted after a refused reopening, it would loop.
      if (!this.#wasRefused) this.startWait(wake);
      this.#wasRefused = true;
      report();
      this.startWait(wake);
    });
  }

  /** Called when a stream opens. */
  forgetRefusal(): void {
    this.#wasRefused = false;
  }

  endWait(): void {
    clearTimeout(this.#timer);
    this.#wake?.();
    this.#wake = undefined;
    this.#timer = undefined;
  }
}
