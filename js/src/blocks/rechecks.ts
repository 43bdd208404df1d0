import { backoff } from "../client/waits.js";

/** With the backoff, these take about four minutes. */
const MAX_RECHECKS = 20;

/** Paces the refreshes that follow responses which may not be the server's last word. */
export class Rechecks {
  /** Consecutive responses of that kind. */
  #count = 0;

  get isChecking(): boolean {
    return this.#count > 0;
  }

  reset(): void {
    this.#count = 0;
  }

  /** Counts a response. Returns the milliseconds until the next recheck, or Infinity. */
  planNext(needsRecheck: boolean): number {
    this.#count = needsRecheck ? this.#count + 1 : 0;
    return needsRecheck && this.#count <= MAX_RECHECKS ? backoff(this.#count - 1) : Infinity;
  }
}
