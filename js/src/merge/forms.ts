// Once the user has edited a form, it submits what it would have submitted without refreshes.
// This module decides when a form or an editor is held and released. holding.ts keeps the changes
// away from it.
import { dom } from "../dom.js";
import type { Block } from "./blocks.js";
import { type Editor, hasNewFields } from "./editors.js";
import {
  type Control,
  describeValues,
  ERRORS,
  forgetEdits,
  isAccepted,
  isEdited,
  listControls,
  listFields,
  mayBeRejected,
  postedForms,
} from "./edits.js";
import { type Draft, freeze, holdForm } from "./holding.js";
import { isItem } from "./pairing.js";
import { noteRendering, renderings } from "./saves.js";
import { pairAround } from "./successors.js";
import {
  contains,
  listAncestors,
  readLiveTrees,
  serialize,
  TOKEN_FIELD,
  type Tree,
  walk,
} from "./tree.js";

const STALE = "data-tidegate-stale";
/** Scripts can reset a form without any event, so stale forms are checked this often. */
export const RELEASE_CHECK_MS = 250;

interface FormDraft extends Draft {
  form: HTMLFormElement;
}

/** The edited forms and the editors during one refresh. */
export class Drafts {
  /** The blocks in which changes wait. */
  readonly staleBlocks = new Set<Block>();
  /** The forms that are held. */
  #drafts = new Map<Element, FormDraft>();
  /** The editors that are held. */
  #editors: (Draft & Editor)[] = [];
  /** The forms and editors for which changes wait. Each function tells whether they could be shown. */
  #stale = new Map<Element, () => boolean>();
  /** Unedited forms in which the user has selected rows. */
  #selecting: HTMLFormElement[] = [];
  /** The TOTAL_FORMS fields of formsets, with the values that the server sent. */
  #totals: Tree[];
  #page: Document;

  /** `page` is the new response, and `baselines` are the trees of the previous one. */
  constructor(page: Document, baselines: Tree[], forms: Iterable<HTMLFormElement>) {
    this.#page = page;
    this.#totals = walk(baselines).filter(({ attributes }) =>
      attributes.get("name")?.endsWith("-TOTAL_FORMS"),
    );
    for (const { live, swapped } of walk(baselines)) {
      if (swapped) dom(live as Element | undefined)?.removeAttribute(STALE);
    }
    for (const form of forms) {
      dom(form).removeAttribute(STALE);
      if (this.#isEdited(form)) {
        const pinned = new Set([form, ...listControls(form)].flatMap(listAncestors));
        this.#drafts.set(form, { form, pinned });
      } else {
        this.#release(form);
        if (hasSelection(form)) this.#selecting.push(form);
      }
    }
  }

  /** Whether a form or an editor that has changes waiting could take them now. */
  canRelease(): boolean {
    return [...this.#stale.values()].some((isReady) => isReady());
  }

  isPinned(node: Node | undefined): boolean {
    return [...this.#drafts.values(), ...this.#editors].some(({ pinned }) => pinned.has(node));
  }

  /** Holds an editor if the user still has access to it. Returns `hasAccess`. */
  keepEditor(editor: Editor, hasAccess: boolean): boolean {
    const form = editor.old.live as Element;
    // The forms in an editor stay or go with it.
    for (const draft of this.#drafts.values())
      if (contains(form, draft.form)) this.#release(draft.form);
    if (hasAccess) this.#editors.push({ ...editor, form, pinned: new Set(listAncestors(form)) });
    return hasAccess;
  }

  /** Returns `news`, the content of `source`, without its changes to edited forms and editors. */
  hold(block: Block, source: Block, olds: Tree[], news: Tree[]): Tree[] {
    // A selection holds nothing back, but must not be lost with the elements around its rows.
    for (const form of this.#selecting) {
      pairAround(
        form,
        olds,
        news,
        (old) => !isItem(old) && !old.repeated && hasSelection(old.live),
      );
    }
    const shown = new Set(walk(olds).map(({ live }) => live));
    /** The forms and editors that the server no longer sends. */
    const omitted = new Set<Draft>();
    const editors = this.#editors.filter(({ form }) => shown.has(form));
    for (const editor of editors) {
      const { form, pinned } = editor;
      if (!pairAround(form, olds, news, ({ live }) => pinned.has(live))) omitted.add(editor);
    }
    for (const draft of this.#drafts.values()) {
      const { form, pinned } = draft;
      const next = pairAround(form, olds, news, ({ live }) => pinned.has(live));
      if (!next && shown.has(form)) omitted.add(draft);
      else {
        const found = contains(form, block.start)
          ? source.start.parentElement
          : ((next?.source as Element) ??
            dom(this.#page).getElementById(dom(form).getAttribute("id") ?? ""));
        draft.newest ??= dom(found)?.closest("form");
      }
      const isStored = shown.has(form) && noteRendering(form, this.#page, next?.source);
      // What the user has typed since an accepted POST is an ordinary draft.
      if (isStored || isConfirmed(draft)) postedForms.delete(form);
      // After a login as another user, the block must not keep the previous user's rows.
      const isForbidden = omitted.has(draft) && block.channel !== source.channel;
      if (isForbidden || this.#canRelease(draft)) this.#release(form);
    }

    const holdBack = (draft: Draft, held: Tree[], isReady: () => boolean) => {
      if (omitted.has(draft) || `${held.map(serialize)}` !== `${news.map(serialize)}`) {
        this.#stale.set(draft.form, isReady);
        this.staleBlocks.add(block);
      }
      news = held;
    };
    for (const editor of editors) {
      const isClosed = () => !hasNewFields(editor.form, editor.versions);
      holdBack(editor, holdForm(editor, olds, news, false, true), isClosed);
    }
    for (const draft of this.#drafts.values()) {
      const isReady = () => isConfirmed(draft) || this.#canRelease(draft);
      holdBack(draft, holdDraft(draft, block, olds, news), isReady);
    }
    return news;
  }

  /** Call it after all blocks are updated. `updated` holds their nodes. */
  finish(updated: Set<Node>): void {
    for (const form of this.#stale.keys()) dom(form).setAttribute(STALE, "");
    // While rows move, two can briefly have the same radio group, so that one loses its choice.
    // The others are not assigned, for the reason that `trackInput` gives.
    for (const radio of dom(document).querySelectorAll<Control>("[type=radio][checked]")) {
      if (radio.form && updated.has(radio) && !this.isPinned(radio.form)) radio.checked ||= true;
    }
    for (const { form, newest } of this.#drafts.values()) {
      for (const control of listControls(form)) {
        if (!TOKEN_FIELD.test(control.name) || !updated.has(control)) continue;
        const tokens = [...dom(newest ?? this.#page).querySelectorAll<Control>("[type=hidden]")];
        control.value = (tokens.find(({ name }) => name === control.name) ?? control).value;
      }
    }
  }

  #release(form: HTMLFormElement): void {
    this.#drafts.delete(form);
    forgetEdits(form);
    renderings.delete(form);
  }

  #canRelease(draft: FormDraft): boolean {
    return !this.#isEdited(draft.form) || isSaved(draft);
  }

  /** A row that the user has added to a formset is an edit, even while it is blank. */
  #isEdited(form: HTMLFormElement): boolean {
    const hasGrown = ({ live, attributes }: Tree) =>
      (live as Control)?.form === form && (live as Control).value !== attributes.get("value");
    return isEdited(form) || this.#totals.some(hasGrown);
  }
}

function hasSelection(node: Node | undefined): boolean {
  return (
    node instanceof Element && !!dom(node).querySelector("[type=checkbox]:checked:not([checked])")
  );
}

function isSaved({ form, newest }: FormDraft): boolean {
  if (!newest || mayBeRejected(form)) return false;
  return isEdited(form) && describeValues(form) === describeValues(newest);
}

/** Whether a form that may have been rejected has turned out to be saved. */
function isConfirmed({ form, newest }: FormDraft): boolean {
  return !!newest && mayBeRejected(form) && isAccepted(form, newest);
}

/** Returns `news` without its changes to a form. One that may have been rejected is held whole. */
function holdDraft(draft: FormDraft, block: Block, olds: Tree[], news: Tree[]): Tree[] {
  const { form } = draft;
  const enclosesBlock = contains(form, block.start);
  const isWhole = mayBeRejected(form);
  if (isWhole && enclosesBlock) {
    const parts: unknown[] = [...listFields(form), ...dom(form).querySelectorAll(ERRORS)];
    if (walk(olds).some(({ live }) => parts.includes(live))) return olds.map(freeze);
  }
  const swapped = postedForms.get(form) === "swap" && walk(olds).find(({ live }) => live === form);
  if (swapped) {
    // The refresh that releases the form must remove its messages.
    Object.assign(swapped, readLiveTrees([form])[0]);
    postedForms.set(form, "echo");
  }
  return holdForm(draft, olds, news, enclosesBlock, isWhole);
}
