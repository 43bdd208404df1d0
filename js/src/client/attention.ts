// Tells when a user attends to the page. A timer cannot, and its requests would keep a login alive.

import { dom } from "../dom.js";

/** Not "pointerdown": data that is rendered during a click could replace the clicked element. */
const EVENTS = ["pointermove", "pointerup", "keydown", "input", "wheel", "visibilitychange"];

/** Calls `listener` after each input and each return to the tab, until `signal` aborts. */
export function watchAttention(listener: () => void, signal: AbortSignal): void {
  const notify = () => dom(document).hidden || listener();
  for (const type of EVENTS) {
    dom(globalThis.document)?.addEventListener(type, notify, {
      capture: true,
      passive: true,
      signal,
    });
  }
}
