import { ChannelDenied, TidegateError } from "./errors.js";
import { FULL_CLIENT } from "./features.js";
import type { Options, StreamEvent } from "./types.js";

export const RESYNC = "state_resync_required";
export const SNAPSHOT = "channel_snapshot";

interface Head {
  epoch?: string;
  position: string;
  /** False if the server skips events on purpose, as with a tag filter. */
  linked?: boolean;
}

/** Verifies, across connections, that each event's `prev` is the last position received. */
export class Chain {
  #heads = new Map<string, Head>();

  constructor(readonly listeners: Pick<Options, "onControl" | "onError">) {}

  /** Returns what to deliver for a frame: nothing for a duplicate, a resync first after a gap. */
  accept(frame: StreamEvent): StreamEvent[] {
    const { type, data, id, channel = "", epoch, prev = "", cursor } = frame;
    const head = this.#heads.get(channel);
    if (type === RESYNC || type === SNAPSHOT) {
      if (head) Object.assign(head, { epoch: data.epoch, position: data.position });
      return [frame];
    }
    if (id === undefined) {
      const gaps = type === "stream_open" ? this.#open(data.channels, data.denied, cursor) : [];
      this.listeners.onControl?.(frame);
      return gaps;
    }
    if (!head) return [frame];
    const expected = head.epoch === epoch ? head.position : "";
    // Within one chain, positions sort as strings.
    if (id === expected || (head.linked && prev !== expected && id < expected)) return [];
    Object.assign(head, { epoch, position: id });
    if (prev === expected || !head.linked) return [frame];
    return [this.#reportGap(channel, expected, { epoch, position: prev }, cursor), frame];
  }

  /** Forgets every channel except these. */
  retain(channels: readonly string[]): void {
    for (const name of this.#heads.keys()) {
      if (!channels.includes(name)) this.#heads.delete(name);
    }
  }

  #open(
    channels: Record<string, Head>,
    denied: Record<string, string>,
    cursor: string,
  ): StreamEvent[] {
    const gaps: StreamEvent[] = [];
    // A denied channel keeps its head, so that the gap is detected if it is allowed again.
    this.retain(Object.keys({ ...channels, ...denied }));
    for (const [name, start] of Object.entries(channels)) {
      const head = this.#heads.get(name);
      let kept = head && head.epoch === start.epoch ? head : start;
      // A new leading tab can start ahead of this one, and no event may follow to reveal that.
      if (head && start.linked && startsAfter(start, head)) {
        gaps.push(this.#reportGap(name, head.position, start, cursor));
        kept = start;
      }
      this.#heads.set(name, { ...start, position: kept.position });
    }
    for (const [name, code] of Object.entries(denied)) {
      const Failure = FULL_CLIENT ? ChannelDenied : TidegateError;
      const error = new Failure(code, `Channel ${name} was denied: ${code}.`);
      if (FULL_CLIENT && !this.listeners.onError) console.error(error);
      this.listeners.onError?.(error);
    }
    return gaps;
  }

  #reportGap(
    channel: string,
    last: string,
    { epoch, position }: Head,
    cursor: string,
  ): StreamEvent {
    const reason = "chain_broken";
    const message = `Events of ${channel} are missing after "${last}", up to "${position}".`;
    this.listeners.onError?.(new TidegateError(reason, message));
    return { type: RESYNC, channel, cursor, data: { channel, reason, epoch, position } };
  }
}

function startsAfter(start: Head, head: Head): boolean {
  // Given a cursor of another epoch, the server repeats its position and sends its own resync.
  if (start.epoch !== head.epoch) return start.position !== head.position;
  return start.position > head.position;
}
