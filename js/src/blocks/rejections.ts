// Finds the forms that the server may have rejected. A refresh is a GET, and would erase their values
// and error messages. A saved form can look the same as a rejected form, so forms.ts holds both
// until a refresh shows the same form, or until saves.ts finds that a swapped form was saved.
//
// A form from a POST, or from a partial with the tag, is held if it has error markup or shows what
// was submitted; live/pages/submissions.py lists that. Of several such forms, the closest match is held.
// A form that a partial without the tag has changed is held if it shows other values than before.

import { crc32 } from "../client/checksum.js";
import { dom } from "../dom.js";
import { type Block, getSpan, isInBlock } from "../merge/blocks.js";
import { hasNewFields } from "../merge/editors.js";
import {
  type Control,
  ERRORS,
  listControls,
  listFields,
  mayBeRejected,
  postedForms,
} from "../merge/edits.js";
import { attach } from "../merge/morph.js";
import { listChanged, noteSwappedForm, renderings, watchSubmissions } from "../merge/saves.js";
import { contains, TOKEN_FIELD, type Tree, walk } from "../merge/tree.js";

const CHOICE = /checkbox|radio|select/;
const NOT_SHOWN = /hidden|submit|button|reset|fieldset|output|password|file|image/;

/** Replaced by `watchRejections`. */
let onHold = () => {};

/** Calls `listener` whenever a form is held, which only a refresh can end. */
export function watchRejections(listener: () => void): void {
  onHold = listener;
  watchSubmissions();
  addEventListener("reset", ({ target, defaultPrevented }) => {
    if (!defaultPrevented) postedForms.delete(target as Element);
  });
}

/** `blocks` come from a POST or a partial, and `submitted` has their checksums. */
export function protectRejectedForms(blocks: Block[], submitted: Set<number>): void {
  const forms = [...dom(document).querySelectorAll("form")].filter((form) =>
    blocks.some((block) => isInBlock(block, form) || contains(form, block.start)),
  );
  const scores = forms.map((form) => rateForm(form, submitted));
  const best = Math.max(1, ...scores); // a score of 0 never wins
  forms.forEach((form, index) => {
    postedForms.set(form, scores[index] === best ? "echo" : "bystander");
  });
  if (forms.some(mayBeRejected)) onHold();
}

/**
 * Finds the forms in which a partial without the tag has replaced controls. `trees` are the block's
 * baseline, and `added` are the document's new elements.
 */
export function protectSwappedForms(block: Block, trees: Tree[], added: Element[]): void {
  const controls = added
    .flatMap((element) => [element, ...dom(element).querySelectorAll("[name]")] as Control[])
    .filter((control) => dom(control).form && control.name && isInBlock(block, control));
  if (!controls.length) return;
  const known = new Set(walk(trees).map(({ live }) => live));
  const swapped = new Set<unknown>(controls.filter((control) => !known.has(control)));
  if (!swapped.size) return;

  const forms = walk(trees).filter(({ name }) => name === "form");
  const oldForms = forms.map(({ live }) => live as HTMLFormElement);
  attach(trees, getSpan(block));
  forms.forEach((tree, index) => {
    const form = tree.live as HTMLFormElement;
    const old = oldForms[index] as HTMLFormElement;
    const parts = walk(tree.children).filter(({ attributes }) => attributes.has("name"));
    // If no new control stands for an old one, the partial is not a version of this form.
    if (!parts.some(({ live }) => swapped.has(live))) return;
    // A form can enclose a list. An editor in that list is held on its own.
    if (
      added.some(
        (element) => contains(form, dom(element).parentNode) && hasNewFields(element, [tree]),
      )
    )
      return;
    // The source of a held form is the newest response, but those of its controls are not.
    const original = renderings.get(old)?.original ?? parts.map(({ source }) => source as Control);
    const fields = listFields(form).filter((field) => swapped.has(field));
    const isChanged = listChanged(fields, original, listControls(form)).length > 0;
    if (!isChanged && !dom(form).querySelector(ERRORS) && !mayBeRejected(old)) return;
    noteSwappedForm(form, old, original);
    postedForms.set(form, "swap");
    onHold();
  });
}

/** Returns 0 if a form shows nothing that was submitted. Similar forms differ in their scores. */
function rateForm(form: HTMLFormElement, submitted: Set<number>): number {
  const isSubmitted = (text: string) => submitted.has(crc32(text));
  const isEchoed = (control: Control) =>
    listValues(control).some((value) => isSubmitted(`${control.name}=${value.trim()}`));
  const controls = listControls(form).filter(({ name }) => name && !TOKEN_FIELD.test(name));
  const visible = controls.filter(({ name, type }) => !NOT_SHOWN.test(type) && isSubmitted(name));
  // After a success, a blank form can still have the submitted choices, or a name, as its defaults.
  const texts = visible.filter(({ type }) => !CHOICE.test(type));
  const echoed = (texts.length ? texts : visible).filter(isEchoed);
  const cleared = texts.filter(({ value }) => !value);
  const isKept = echoed.length > cleared.length || echoed.some(({ type }) => type === "textarea");
  // Unlike URL, a link accepts any text.
  const target = dom(document).createElement("a");
  target.href = dom(form).getAttribute("hx-post") ?? dom(form).getAttribute("action") ?? "";
  const isTarget = isSubmitted(target.pathname);
  const mayHaveSent = isTarget || target.pathname === location.pathname;
  if (!isKept || !mayHaveSent) return 0;
  return controls.filter(isEchoed).length + (isTarget ? 1 : 0);
}

function listValues(control: Control): string[] {
  if (control instanceof HTMLSelectElement) {
    return [...control.selectedOptions].map(({ value }) => value);
  }
  const isUnchecked = CHOICE.test(control.type) && !control.checked;
  return isUnchecked ? [] : [control.value ?? ""];
}
