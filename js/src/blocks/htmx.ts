// The events that htmx 2 and htmx 4 fire around a swap.

import { dom } from "../dom.js";

/** The detail of a swap's events. htmx 4 has only `ctx`, and htmx 2 only the rest. */
export interface SwapDetail {
  ctx?: {
    sourceElement: Element;
    target: Element;
    request: { method: string };
    response?: { raw?: Response };
    text?: string;
  };
  target: Element;
  xhr?: XMLHttpRequest;
  shouldSwap?: boolean;
  /** In htmx 4, the swaps of the response. A target can also be a selector. */
  tasks?: { target: unknown }[];
  requestConfig?: { elt?: Element; verb: string };
}

/** `request` is the same object in all events of one request. */
function listen(types: string[], listener: (request: object, detail: SwapDetail) => void): void {
  for (const type of types) {
    dom(document).addEventListener(
      type,
      (event) => {
        const { detail } = event as CustomEvent<SwapDetail>;
        const request = detail?.ctx ?? detail?.xhr;
        if (request) listener(request, detail);
      },
      true,
    );
  }
}

export function onBeforeSwap(
  listener: (request: object, target: Element, detail: SwapDetail) => void,
): void {
  listen(["htmx:beforeSwap", "htmx:before:swap"], (request, detail) => {
    const { target } = detail.ctx ?? detail;
    if (target instanceof Element) listener(request, target, detail);
  });
}

/** htmx 2 calls `listener` during a swap, before each out-of-band swap and each <hx-partial>. */
export function onBeforeFurtherSwap(listener: (target: Element) => void): void {
  for (const type of ["htmx:oobBeforeSwap", "htmx:partialBeforeSwap"]) {
    dom(document).addEventListener(type, ({ target }) => listener(target as Element), true);
  }
}

/** htmx 2 calls `listener` for each element that a response has swapped in. */
export function onAfterSwap(listener: (request: object) => void): void {
  listen(["htmx:afterSwap", "htmx:after:swap"], listener);
}

/** Calls `listener` once the swapped elements have the attributes of the response. */
export function onSettled(listener: (request: object) => void): void {
  listen(["htmx:afterSettle", "htmx:after:swap"], listener);
}

export function isGet({ ctx, requestConfig }: SwapDetail): boolean {
  return /get/i.test(`${ctx?.request.method ?? requestConfig?.verb}`);
}

/** Returns an element that is still in the page, or else the one that now has its id. */
export function findAgain(element: Element): Element | null {
  return dom(element).isConnected ? element : dom(document).getElementById(dom(element).id);
}
