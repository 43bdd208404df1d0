// All tabs share six connections per host, or over HTTP/2 as few as 100 concurrent requests. A stream
// stays open only while it holds a slot, which is a Web Lock. The others poll, so ordinary requests
// always get through.

import { dom } from "../dom.js";

const VISIBLE_SLOTS = 4;
const HIDDEN_SLOTS = 1;
const MULTIPLEXED_VISIBLE_SLOTS = 56;
const MULTIPLEXED_HIDDEN_SLOTS = 32;

/** Returns whether the stream may stay open. If it got a slot, `signal` releases that. */
export async function claimSlot(
  { origin }: URL,
  keepOpen: boolean | undefined,
  signal: AbortSignal,
): Promise<boolean> {
  if (keepOpen || !globalThis.document) return true;
  const { hidden } = dom(document);
  const multiplexed = isMultiplexed(origin);
  if (hidden && keepOpen === false && !multiplexed) return false;
  let slots = hidden ? HIDDEN_SLOTS : VISIBLE_SLOTS;
  let prefix = `tidegate ${origin} ${hidden ? "hidden" : "visible"} `;
  if (multiplexed) {
    slots = hidden ? MULTIPLEXED_HIDDEN_SLOTS : MULTIPLEXED_VISIBLE_SLOTS;
    prefix += "h2 "; // a tab that cannot tell the protocol keeps its few slots
  }
  // Streams that open together would otherwise all try the same locks.
  const first = Math.floor(Math.random() * slots);
  try {
    for (let n = 0; n < slots && !signal.aborted; n++) {
      if (await tryLock(prefix + ((first + n) % slots), signal)) return true;
    }
    return false;
  } catch {
    // Web Locks need HTTPS or localhost. Without them, assume that only this tab is visible.
    return multiplexed || (!hidden && claimPageSlot(origin, signal));
  }
}

/** Counts only this page's streams. The count is global, because each route serves this module. */
function claimPageSlot(origin: string, signal: AbortSignal): boolean {
  const page = globalThis as unknown as Record<symbol, AbortSignal[] | undefined>;
  const key = Symbol.for(`tidegate ${origin}`);
  const holders = page[key]?.filter((holder) => !holder.aborted) ?? [];
  if (holders.length >= VISIBLE_SLOTS) return false;
  page[key] = [...holders, signal];
  return true;
}

/** Returns whether `claimSlot` would succeed now. */
export function isSlotFree(url: URL, keepOpen: boolean | undefined): Promise<boolean> {
  const trial = new AbortController();
  return claimSlot(url, keepOpen, trial.signal).finally(() => trial.abort());
}

/** Returns the milliseconds between two polls: about `ms`, or more in a hidden tab. */
export function choosePollDelay(ms: number, keepOpen: boolean | undefined): number {
  const saves = dom(globalThis.document)?.hidden && !keepOpen && ms > 0;
  return Math.max(ms, saves ? 10_000 : 0) * (0.8 + 0.4 * Math.random());
}

function tryLock(name: string, signal: AbortSignal): Promise<boolean> {
  return new Promise((resolve, reject) => {
    const hold = (lock: Lock | null) => {
      resolve(lock !== null);
      if (!lock || signal.aborted) return;
      return new Promise((release) => signal.addEventListener("abort", release));
    };
    navigator.locks.request(name, { ifAvailable: true }, hold).catch(reject);
  });
}

/** Another origin reveals its protocol only with Timing-Allow-Origin. */
function isMultiplexed(origin: string): boolean {
  return (performance.getEntries() as PerformanceResourceTiming[]).some(
    ({ name, nextHopProtocol }) => name.startsWith(`${origin}/`) && /^h[23]/.test(nextHopProtocol),
  );
}
