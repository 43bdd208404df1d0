// `sync()` for a query: replaces the stream or poll with a request that asks for a new evaluation.
// queries/delivery/sync.py describes the protocol.
import { type Batch, createBatch } from "./batch.js";
import type { StreamEvent } from "./types.js";

const MEDIA_TYPE = "application/vnd.tidegate.sync";
/** The pause after a poll that has ended before the evaluation. It doubles with each poll. */
const FIRST_POLL_MS = 200;

export class QuerySync {
  /** Ends the current request or pause. The connection sets it. */
  reconnect = () => {};
  /** The calls that wait for a request. The evaluation of `#sent` may have started before them. */
  #queued: Batch | undefined;
  /** The calls that every request asks for, until the server has answered. */
  #sent: Batch | undefined;
  /** How many requests have asked for `#sent`. */
  #requests = 0;
  /** The media type's parameter with which those requests continue. */
  #since = "";
  /** Whether the current response has shown that the server knows the protocol. */
  #isPending = false;

  /** Resolves to whether a result has arrived whose evaluation started after this call. */
  request(): Promise<boolean> {
    if (!this.#queued && !this.#sent) this.reconnect();
    this.#queued ??= createBatch();
    return this.#queued.promise;
  }

  /** Called for each request. */
  addHeader(headers: Headers): void {
    if (!this.#sent) {
      this.#sent = this.#queued;
      this.#queued = undefined;
      this.#requests = 0;
      this.#since = "";
    }
    this.#requests++;
    this.#isPending = false;
    if (this.#sent) headers.append("Accept", MEDIA_TYPE + this.#since);
  }

  /** The longest pause before the next poll. */
  get maxPollDelay(): number {
    return this.#sent ? FIRST_POLL_MS * 2 ** (this.#requests - 1) : Infinity;
  }

  /** Reads a control frame. Returns whether it was only for this class. */
  consume({ type, data }: StreamEvent): boolean {
    // Without a "pending" frame before `stream_open`, the route has no query.
    if (type === "stream_open" && !this.#isPending) this.finish(false);
    if (type !== "query_sync") return false;
    if (data.status === "pending") {
      this.#isPending = true;
      this.#since = `;since=${data.since}`;
    } else {
      this.finish(data.status === "done");
    }
    return true;
  }

  /** Answers the calls of the current request, if it has any. */
  finish(succeeded: boolean): void {
    this.#sent?.resolve(succeeded);
    this.#sent = undefined;
    if (this.#queued) this.reconnect();
  }
}
