// Decides whether a form that a swap has sent back was saved or refused. Its markup need not tell,
// and equal values are too much to ask: the server may store "5" as "5.00".
//
// The first refresh after the swap decides. The form was saved if it has left the block, or if the
// server now renders another value for a field that the user has changed. Other fields prove
// nothing, because one can hold the current time. A form with error markup was never saved.
//
// A colleague's change is no proof either. So the comparison is with the last rendering before the
// user last touched the form. A colleague's change between those two renderings remains a risk.
import { dom } from "../dom.js";
import { type Control, ERRORS, listControls, listFields, readDefault } from "./edits.js";

/** The controls that the server has rendered for an edited form. A list is empty if it had none. */
interface Renderings {
  /** Those from before the user's edit. Set by the first swap. */
  original?: Control[];
  /** The last that the form's own request cannot have changed, unless that is `original`. */
  before?: Control[];
  newest?: Control[];
  /** Set by a swap, and cleared by the first refresh that has started after it. */
  swappedAt?: number;
}

/** forms.ts deletes an entry when it releases the form. */
export const renderings = new WeakMap<Element, Renderings>();
/** When each response was requested, by `performance.now()`. */
export const requestTimes = new WeakMap<Document, number>();

/** Returns those of `fields` whose names have other default values in `after` than in `before`. */
export function listChanged(fields: Control[], before: Control[], after: Control[]): Control[] {
  const read = (controls: Control[], { name }: Control) =>
    JSON.stringify(controls.filter((control) => control.name === name).map(readDefault));
  return fields.filter((field) => field.name && read(before, field) !== read(after, field));
}

/** Notes that a swap has made `form` of `old`, for which the server had rendered `original`. */
export function noteSwappedForm(form: Element, old: Element, original: Control[]): void {
  renderings.set(form, { ...renderings.get(old), original, swappedAt: performance.now() });
}

/** Notes the version of an edited form in `page`, if any. Returns whether that shows a save. */
export function noteRendering(form: HTMLFormElement, page: Document, version?: Node): boolean {
  const { original, before, swappedAt } = renderings.get(form) ?? {};
  const newest = version instanceof HTMLFormElement ? listControls(version) : [];
  renderings.set(form, { original, before, newest, swappedAt });
  if (!original || !swappedAt) return false;

  const previous = before ?? original;
  const edited = listChanged(listFields(form), original, listControls(form));
  const hasLeft = previous.length > 0 && !newest.length;
  const hasChanged = listChanged(edited, previous, newest).length > 0;
  const isSaved = (hasLeft || hasChanged) && !dom(form).querySelector(ERRORS);
  const isAfterSwap = (requestTimes.get(page) ?? 0) >= swappedAt;
  if (isSaved) renderings.delete(form);
  else if (isAfterSwap) renderings.set(form, { original, before: newest });
  return isSaved;
}

/** Each of these events can send a form. What the server has changed by then is not its work. */
export function watchSubmissions(): void {
  const noteUse = ({ target }: Event) => {
    // The target of a click can be an element inside the button.
    const state = renderings.get(
      dom(target as Control).form ?? (dom(target as Element).closest?.("form") as Element),
    );
    if (state?.newest && !state.swappedAt) state.before = state.newest;
  };
  for (const type of ["input", "change", "click", "submit"]) addEventListener(type, noteUse, true);
}
