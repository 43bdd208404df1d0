// A form that a POST has sent back with errors is a draft, because a GET would show it blank.
// live/submissions.py lists what the POST submitted.
import { type Block, listContent } from "./blocks.js";
import { crc32 } from "./checksum.js";
import { type Control, listControls, rejectedForms } from "./edits.js";
import { contains, TOKEN_FIELD } from "./tree.js";

const ERRORS = ".errorlist, .is-invalid, [aria-invalid=true]";
const CHOICE = /checkbox|radio|select/;
const NOT_SHOWN = /hidden|submit|button|reset|fieldset|output|password|file|image/;

/** `blocks` come from a POST or a partial, and `submitted` has their checksums. */
export function protectRejectedForms(blocks: Block[], submitted: Set<number>): void {
  const content = blocks.flatMap(listContent);
  const isInside = (form: Node) => content.some((node) => contains(node, form));
  const forms = [...document.querySelectorAll("form")].filter(
    (form) => isInside(form) || blocks.some(({ start }) => contains(form, start)),
  );
  const scores = forms.map((form) => rateForm(form, submitted));
  const best = Math.max(1, ...scores);
  forms.forEach((form, index) => {
    if (scores[index] !== best && !form.querySelector(ERRORS)) return;
    if (isInside(form)) form.setAttribute("data-tidegate-ignore", "");
    rejectedForms.add(form);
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
  const target = document.createElement("a");
  target.href = form.getAttribute("hx-post") ?? form.getAttribute("action") ?? "";
  const isTarget = isSubmitted(target.pathname);
  if (!isKept || !(isTarget || target.pathname === location.pathname)) return 0;
  return controls.filter(isEchoed).length + (isTarget ? 1 : 0);
}

function listValues(control: Control): string[] {
  if (control instanceof HTMLSelectElement) {
    return [...control.selectedOptions].map(({ value }) => value);
  }
  return CHOICE.test(control.type) && !control.checked ? [] : [control.value ?? ""];
}
