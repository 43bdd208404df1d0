// Finds the forms that the server may have rejected. A refresh is a GET, and would erase their values
// and error messages. A saved form can look the same as a rejected form, so forms.ts holds both
// until a refresh shows the same values. live/submissions.py lists what the POST submitted.
import { type Block, getSpan, isInBlock } from "./blocks.js";
import { crc32 } from "./checksum.js";
import {
  type Control,
  describeValues,
  ERRORS,
  listControls,
  mayBeRejected,
  postedForms,
  readDefault,
} from "./edits.js";
import { attach } from "./morph.js";
import { contains, TOKEN_FIELD, type Tree, walk } from "./tree.js";

const CHOICE = /checkbox|radio|select/;
const NOT_SHOWN = /hidden|submit|button|reset|fieldset|output|password|file|image/;

/** Replaced by `watchRejections`. */
let onHold = () => {};

/** Calls `listener` whenever a form is held, which only a refresh can end. */
export function watchRejections(listener: () => void): void {
  onHold = listener;
  addEventListener("reset", ({ target, defaultPrevented }) => {
    if (!defaultPrevented) postedForms.delete(target as Element);
  });
}

/** `blocks` come from a POST or a partial, and `submitted` has their checksums. */
export function protectRejectedForms(blocks: Block[], submitted: Set<number>): void {
  const forms = [...document.querySelectorAll("form")].filter((form) =>
    blocks.some((block) => isInBlock(block, form) || contains(form, block.start)),
  );
  const scores = forms.map((form) => rateForm(form, submitted));
  const best = Math.max(1, ...scores); // a score of 0 never wins
  forms.forEach((form, index) => {
    postedForms.set(form, scores[index] === best ? "echo" : "bystander");
  });
  if (forms.some(mayBeRejected)) onHold();
}

/** Whether a form of the baseline has lost all of its controls. */
function isReplaced({ name, children }: Tree): boolean {
  const controls =
    name === "form" ? walk(children).filter(({ attributes }) => attributes.has("name")) : [];
  return controls.length > 0 && controls.every(({ live }) => live && !live.isConnected);
}

/** Finds the forms that a partial without the tag has replaced. `trees` are the block's baseline. */
export function protectSwappedForms(block: Block, trees: Tree[]): void {
  const replaced = walk(trees).filter(isReplaced);
  // After a second rejection, the values can be those of the first.
  const held = replaced.filter(({ live }) => mayBeRejected(live as HTMLFormElement));
  if (replaced.length) attach(trees, getSpan(block));
  for (const tree of replaced) {
    // If `attach` has found no controls, the partial is not a version of this form.
    if (isReplaced(tree)) continue;
    const form = tree.live as HTMLFormElement;
    const sent = describeValues(tree.source as HTMLFormElement, readDefault);
    const isUnchanged = describeValues(form, readDefault) === sent && !form.querySelector(ERRORS);
    if (isUnchanged && !held.includes(tree)) continue;
    postedForms.set(form, "swap");
    onHold();
  }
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
  const target = document.createElement("a");
  target.href = form.getAttribute("hx-post") ?? form.getAttribute("action") ?? "";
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
