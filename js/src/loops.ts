// Slows down the loads that may be feeding themselves; see gateway/side_effects.py.
//
// A write in a poll or in a repeated refresh can be one turn of a loop, or a change that happens
// once. Only time tells them apart. So it is always loaded, after a pause that grows in a loop.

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
    if (Date.now() - endedAt > QUIET_MS) pauseMs = FIRST_PAUSE_MS;
    timer = setTimeout(() => {
      cancel();
      pauseMs = Math.min(2 * pauseMs, MAX_PAUSE_MS);
      load();
    }, pauseMs);
  }

  return { postpone, cancel };
}
