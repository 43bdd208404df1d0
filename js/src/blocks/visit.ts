// Decides whether a page that has just loaded is still current, so that it needs no first refresh.
// live/streams/quiet.py describes the server's part. Any doubt causes the refresh.

import { findBlocks, isLive } from "../merge/blocks.js";
import { isFromPage, readServerMs, readStamp } from "./baseline.js";
import { getAddress } from "./swaps.js";

/** Covers rounding, and small differences between the clocks of servers. */
const MARGIN_MS = 1000;

/** The navigation that loaded the document. */
export interface Visit {
  address: string;
  /** When it started, by the browser's clock. */
  at: number;
  /** When the request of its oldest block started, by the server's clock. */
  stamp: number;
  /** How long its request took. */
  durationMs: number;
  /** How much of that was the server's work, or NaN. */
  serverMs: number;
}

/** Returns nothing after Back, a swap or a POST, or if a block has no stamp. */
export function readVisit(): Visit | undefined {
  const [entry] = performance.getEntriesByType("navigation") as PerformanceNavigationTiming[];
  const address = getAddress();
  if (!entry || entry.type === "back_forward" || entry.name.split("#")[0] !== address) return;
  const blocks = findBlocks(document).filter(isLive);
  const stamp = Math.min(...blocks.map(readStamp));
  if (!Number.isFinite(stamp) || !blocks.every(isFromPage)) return;
  const durationMs = Math.max(entry.responseEnd - entry.requestStart, 0);
  return {
    address,
    at: Date.now() - performance.now(),
    stamp,
    durationMs,
    serverMs: readServerMs(document),
  };
}

/** `header` has the server's time, and how long a stream's channels have had no event. */
export function isQuiet({ stamp }: Visit, header: string, lagMs: number): boolean {
  const [now = Number.NaN, quietMs = 0] = header.split(" ").map(Number);
  // The first is too short if the rendering host's clock is ahead, and the second for a cached page.
  const ageMs = now - stamp;
  const elapsedMs = performance.now();
  const isCached = ageMs > elapsedMs + MARGIN_MS;
  return !isCached && quietMs > Math.max(ageMs, elapsedMs) + MARGIN_MS + lagMs;
}
