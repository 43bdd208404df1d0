// Tells which forms the user has edited. It compares values instead of listening for events,
// because widgets set values without any, and the user can type before this script has loaded.
//
// Ticking a checkbox that selects a row is no edit, or a selection would freeze its list. Such a box
// has no name, or shares its name with others and has its row's key as its value. "Select all" is a
// box beside those, in a table's header or footer or with a name like select_all. Boxes are options
// of a multiple-choice field instead if the server has ticked one, or if their ids count from 0.
import { dom } from "../dom.js";
import { getClues } from "./identity.js";
import { readTrees, type Tree } from "./tree.js";

/** The code here uses only what the other controls share with <input>, or checks the type. */
export type Control = HTMLInputElement;

/** The text of each rich text editor before the user changed it. */
const originals = new WeakMap<Element, string>();
/**
 * The forms that the server has just sent in a POST's response or a partial. "echo" and "swap" may
 * have been rejected, so their default values are a draft; the baseline does not describe a "swap".
 * A "bystander" is rejected only if it has error markup, which htmx can add after a delay.
 */
export const postedForms = new WeakMap<Element, "echo" | "swap" | "bystander">();

export const ERRORS = ".errorlist, .is-invalid, [aria-invalid=true]";

export function mayBeRejected(form: HTMLFormElement): boolean {
  const kind = postedForms.get(form);
  return kind === "bystander" ? !!dom(form).querySelector(ERRORS) : !!kind;
}

/**
 * Whether a refresh has shown `newest` with the values of a posted form. A refused form can have
 * the stored values too, so its text and its error markup must also be the same.
 */
export function isAccepted(form: HTMLFormElement, newest: HTMLFormElement): boolean {
  const describeMessages = (parent: Element) =>
    `${dom(parent).querySelectorAll(ERRORS).length} ${dom(parent).textContent?.match(/\S+/g)}`;
  const values = describeValues(newest);
  const hasValues =
    values === describeValues(form, readDefault) ||
    (values !== "[]" && values === describeValues(form));
  return hasValues && describeMessages(form) === describeMessages(newest);
}

export function watchEditors(): void {
  const remember = ({ target }: Event) => {
    const editor = target as Control;
    if (editor.isContentEditable && !originals.has(editor))
      originals.set(editor, readValue(editor));
  };
  dom(document).addEventListener("beforeinput", remember, true);
}

/** Call it when a form takes the server's HTML again. */
export function forgetEdits(form: HTMLFormElement): void {
  postedForms.delete(form);
  for (const control of listControls(form)) originals.delete(control);
}

export function listControls(form: HTMLFormElement): Control[] {
  return [...dom(form).elements, ...dom(form).querySelectorAll("[contenteditable]")] as Control[];
}

export function isEdited(form: HTMLFormElement): boolean {
  const isChanged = (field: Control) => readValue(field) !== readDefault(field);
  return mayBeRejected(form) || listFields(form).some(isChanged);
}

/** Equal for forms with the same visible values. A blank row of a formset adds nothing. */
export function describeValues(form: HTMLFormElement, read = readValue): string {
  const filled = listFields(form).filter(read);
  return JSON.stringify(filled.map((field) => [field.name, read(field)]));
}

/** Returns the controls in which a change is an edit. */
export function listFields(form: HTMLFormElement): Control[] {
  const controls = listControls(form);
  const selections = new Map<string, boolean>();
  const fields = controls.filter(({ name, type }) => {
    if (type !== "checkbox") return !/hidden|submit|button|reset|fieldset|output/.test(type);
    if (!selections.has(name)) {
      const group = controls.filter((other) => other.name === name && other.type === type);
      selections.set(name, isSelection(group, form));
    }
    return !selections.get(name);
  });
  const selectsRows = [...selections].some(([name, isSelecting]) => name && isSelecting);
  return fields.filter((field) => !isSelectAll(field, selectsRows));
}

/** Whether it is a list's "select all", although it has a name. */
function isSelectAll(box: Control, selectsRows: boolean): boolean {
  if (box.type !== "checkbox" || box.defaultChecked) return false;
  const isNamedSo = /(\b|_|select|check|toggle)(all|everything)(\b|_)/i.test(
    `${box.name} ${box.id}`,
  );
  return selectsRows && (isNamedSo || !!box.closest("thead, tfoot, th"));
}

/** Whether the checkboxes of one name select rows, as opposed to storing a value. */
function isSelection(group: Control[], form: Element): boolean {
  const [box, second = form] = group as [Control, Element?];
  const { id, name, value } = box;
  if (!name) return true; // "select all"
  // Formsets number their names, and a multiple-choice field numbers its ids from 0.
  const isField = /\d/.test(name) || /[-_]0$/.test(id) || /^(on|y|yes|true)$/i.test(value);
  if (isField || group.some((control) => control.defaultChecked)) return false;
  const [item, wrapper] = ["li, tr, article", "div, p"]
    .map((selector) => box.closest(selector))
    .map((row) => (dom(row)?.contains(second) ? null : row));
  // A lone checkbox with the value 1 is a flag, unless its row has that key elsewhere too.
  if (second === form ? item && value !== "1" : item || /\d/.test(value)) return true;
  const clues = getClues(readTrees([item ?? wrapper ?? box])[0] as Tree).values();
  return [...clues].some((clue) => !clue.slot.startsWith("input ") && clue.value.includes(value));
}

function readValue(field: Control): string {
  if (field instanceof HTMLSelectElement) {
    return `${[...field.selectedOptions].map(({ value }) => value)}`;
  }
  if (/checkbox|radio/.test(field.type)) return field.checked ? `=${field.value}` : "";
  return field.value ?? field.textContent;
}

/** Resets a copy, because the browser derives some defaults, as for a slider or a <select>. */
export function readDefault(field: Control): string {
  if (!field.form) return originals.get(field) ?? readValue(field);
  const form = dom(document).createElement("form");
  const copy = dom(form).appendChild(field.cloneNode(true) as Control);
  dom(form).reset();
  return readValue(copy);
}
