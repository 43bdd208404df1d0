import { Chain, RESYNC, SNAPSHOT } from "./chain.js";
import { Connection } from "./connection.js";
import { wrapError } from "./errors.js";
import { FULL_CLIENT } from "./features.js";
import { blameNavigation } from "./leaving.js";
import type { Address, Options, Outcome, Snapshot, Status, StreamEvent } from "./types.js";
import { backoff, sleep, withTimeout } from "./waits.js";

export interface Stream extends AsyncIterable<StreamEvent> {
  readonly status: Status;
  /** The position after the last event that the consumer finished handling. */
  readonly cursor: string;
  readonly channels: readonly string[];
  /** Set when a run's final event arrives. */
  readonly outcome: Outcome | undefined;
  /** Reconnects at the cursor, so the channels that remain lose no event. */
  setChannels(channels: string | readonly string[]): void;
  close(): void;
}

/** Opens a stream: at once if `onEvent` is given, otherwise when iteration starts. */
export function connect(url: Address, options: Options = {}): Stream {
  const { load, onEvent, onError } = options;
  const connection = new Connection(url, options);
  const chain = new Chain(options);
  const closing = new AbortController();
  const { signal } = closing;
  const snapshotPositions = new Map<string | undefined, Snapshot["position"]>();

  function close(): void {
    options.signal?.removeEventListener("abort", close);
    closing.abort();
    connection.close();
  }

  async function* loadSnapshot(resync: StreamEvent): AsyncGenerator<StreamEvent> {
    const { channel, data } = resync;
    for (let attempt = 0; load && !signal.aborted; attempt++) {
      try {
        const { state, position } = await withTimeout(load(resync), signal, options.stallTimeoutMs);
        // A session's ids can continue those of an earlier run. The position 0 is still its start.
        const id = position === 0 ? (data.startAfter ?? 0) : position;
        if (id !== undefined && id < (data.position ?? data.earliestAvailableId - 1)) {
          throw new Error(`The snapshot at "${position}" is older than the retained events.`);
        }
        snapshotPositions.set(channel, position);
        yield { ...resync, type: SNAPSHOT, data: { channel, epoch: data.epoch, state, position } };
        return;
      } catch (cause) {
        if (!signal.aborted && !blameNavigation(cause)) onError?.(wrapError(cause, "load_failed"));
        await sleep(backoff(attempt), signal);
      }
    }
  }

  async function* readEvents(): AsyncGenerator<StreamEvent> {
    try {
      for await (const frame of connection.frames()) {
        for (const event of chain.accept(frame)) {
          if (signal.aborted) return;
          const loaded = FULL_CLIENT && snapshotPositions.get(event.channel);
          if (loaded && event.id && event.id <= loaded) continue;
          if (FULL_CLIENT) snapshotPositions.delete(event.channel);
          yield event;
          if (FULL_CLIENT && event.type === RESYNC) yield* loadSnapshot(event);
          // Keep the cursor before a resync whose reload may not have finished.
          if (event.type === RESYNC && signal.aborted) return;
        }
      }
    } finally {
      close();
    }
  }

  const events = readEvents();
  options.signal?.addEventListener("abort", close);
  if (options.signal?.aborted) close();
  if (onEvent) {
    // Deferred, so that callbacks can refer to the returned stream.
    queueMicrotask(async () => {
      try {
        for await (const event of events) await onEvent(event);
      } catch (cause) {
        if (!onError) throw cause;
        onError(wrapError(cause, "handler_failed", true));
      }
    });
  }

  // Blocks need no more than this.
  if (!FULL_CLIENT) {
    return {
      get status() {
        return connection.status;
      },
      close,
    } as Stream;
  }
  return {
    get status() {
      return connection.status;
    },
    get cursor() {
      return connection.cursor;
    },
    get channels() {
      return connection.channels ?? [];
    },
    get outcome() {
      return connection.outcome;
    },
    setChannels(channels) {
      connection.setChannels(channels);
      chain.retain(connection.channels ?? []);
    },
    close,
    [Symbol.asyncIterator]() {
      if (onEvent) throw new TypeError("Use either onEvent or iteration, not both.");
      return events;
    },
  };
}
