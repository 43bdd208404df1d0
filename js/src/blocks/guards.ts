// The redirect guards of a page's addresses and routes. They outlive its requests and streams.
import { RedirectGuard } from "../client/redirects.js";

const MAX_GUARDS = 100;

/** In the order of their last use. */
const guards = new Map<string, RedirectGuard>();

export function getGuard(url: string): RedirectGuard {
  const guard = guards.get(url) ?? new RedirectGuard();
  guards.delete(url);
  guards.set(url, guard);
  if (guards.size > MAX_GUARDS) guards.delete(guards.keys().next().value as string);
  return guard;
}

/** The document's own URL has worked without a redirect, even if no refresh has requested it. */
export function noteDocumentUrl(): void {
  const [entry] = performance.getEntriesByType("navigation");
  if (entry) getGuard(entry.name.split("#")[0] as string).noteSuccess("");
}
