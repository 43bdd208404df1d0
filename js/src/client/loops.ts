// Slows down the loads that may be feeding themselves; see gateway/publish/side_effects.py.
//
// A poll or a repeated refresh can write to the database. That write may be a single change, or it
// may recur with every load. The client cannot tell which, so it always loads the change, but after
// a pause. The pause doubles for as long as such writes recur.

const FIRST_PAUSE_MS = 2000;
const MAX_PAUSE_MS = 300_000;
/** A loop's next event arrives within this time of a load, even over the slowest polls. */
const QUIET_MS = 60_000;

export interface LoopBrake {
  /** Calls `load` after the pause. Further calls during the pause share that load. */
  postpone(load: () => void): void;
  /** Drops the postponed load, because another load covers it or the stream is closed. */
  cancel(): void;
}

export function createLoopBrake(): LoopBrake {
  /** The length of the current or next pause. */
  let pauseMs = FIRST_PAUSE_MS;
  /** Set during a pause. */
  let timer: ReturnType<typeof setTimeout> | undefined;
  /** When the latest pause ended. */
  let endedAt = 0;

  function cancel(): void {
    if (!timer) return;
    clearTimeout(timer);
    timer = undefined;
    endedAt = Date.now();
  }

  function postpone(load: () => void): void {
    if (timer) return;
    const hasLoopEnded = Date.now() - endedAt > QUIET_MS;
    if (hasLoopEnded) pauseMs = FIRST_PAUSE_MS;
    timer = setTimeout(() => {
      cancel();
      pauseMs = Math.min(2 * pauseMs, MAX_PAUSE_MS);
      load();
    }, pauseMs);
  }

  return { postpone, cancel };
}
