// The redirect guards of a page's addresses and routes. They outlive its requests and streams.
import { RedirectGuard } from "../client/redirects.js";

const MAX_GUARDS = 100;

/** A check after a pause may load a login page, so a URL gets only one until it works again. */
class PageGuard extends RedirectGuard {
  /** Set by the page's timer at the end of a pause. */
  wasChecked = false;
  /** Set by a dead end, unless it came after that check. */
  needsCheck = false;

  override noteSuccess(target: string): void {
    super.noteSuccess(target);
    this.wasChecked = false;
    this.needsCheck = false;
  }

  override noteDeadEnd(): void {
    super.noteDeadEnd();
    this.needsCheck = !this.wasChecked;
  }
}

/** In the order of their last use. */
const guards = new Map<string, PageGuard>();

export function getGuard(url: string): PageGuard {
  const guard = guards.get(url) ?? new PageGuard();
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
