// Once the user has edited a form, it submits what it would have submitted without refreshes.
// This module decides when a form is held and released. holding.ts keeps the changes away from it.
import type { Block } from "./blocks.js";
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

/** The edited forms during one refresh. */
export class Drafts {
  /** The blocks in which changes wait. */
  readonly staleBlocks = new Set<Block>();
  /** The forms that are held. */
  #drafts = new Set<Draft>();
  /** Those for which changes wait. */
  #stale = new Set<Draft>();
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
    for (const form of forms) {
      form.removeAttribute(STALE);
      if (this.#isEdited(form)) {
        const pinned = new Set([form, ...listControls(form)].flatMap(listAncestors));
        this.#drafts.add({ form, pinned });
      } else {
        forgetEdits(form);
        if (hasSelection(form)) this.#selecting.push(form);
      }
    }
  }

  /** Whether a form that has changes waiting could take them now. */
  canRelease(): boolean {
    return [...this.#stale].some((draft) => isConfirmed(draft) || this.#canRelease(draft));
  }

  isPinned(node: Node | undefined): boolean {
    return [...this.#drafts].some(({ pinned }) => pinned.has(node));
  }

  /** Returns `news`, the content of `source`, without its changes to the edited forms. */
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
    const omitted = new Set<Draft>();
    for (const draft of this.#drafts) {
      const { form, pinned } = draft;
      const next = pairAround(form, olds, news, ({ live }) => pinned.has(live));
      if (!next && walk(olds).some(({ live }) => live === form)) omitted.add(draft);
      else {
        const found = contains(form, block.start)
          ? source.start.parentElement
          : ((next?.source as Element) ?? this.#page.getElementById(form.getAttribute("id") ?? ""));
        draft.newest ??= found?.closest("form");
      }
      // What the user has typed since an accepted POST is an ordinary draft.
      if (isConfirmed(draft)) postedForms.delete(form);
      // After a login as another user, the block must not keep the previous user's rows.
      const isForbidden = omitted.has(draft) && block.channel !== source.channel;
      if (isForbidden || this.#canRelease(draft)) {
        this.#drafts.delete(draft);
        forgetEdits(form);
      }
    }
    for (const draft of this.#drafts) {
      const held = holdDraft(draft, block, olds, news);
      if (omitted.has(draft) || `${held.map(serialize)}` !== `${news.map(serialize)}`) {
        this.#stale.add(draft);
        this.staleBlocks.add(block);
      }
      news = held;
    }
    return news;
  }

  /** Call it after all blocks are updated. `updated` holds their nodes. */
  finish(updated: Set<Node>): void {
    for (const { form } of this.#stale) form.setAttribute(STALE, "");
    // While rows move, two can briefly have the same radio group, so that one loses its choice.
    for (const radio of document.querySelectorAll<Control>("[type=radio][checked]")) {
      if (radio.form && updated.has(radio) && !this.isPinned(radio.form)) radio.checked = true;
    }
    for (const { form, newest } of this.#drafts) {
      for (const control of listControls(form)) {
        if (!TOKEN_FIELD.test(control.name) || !updated.has(control)) continue;
        const tokens = [...(newest ?? this.#page).querySelectorAll<Control>("[type=hidden]")];
        control.value = (tokens.find(({ name }) => name === control.name) ?? control).value;
      }
    }
  }

  #canRelease(draft: Draft): boolean {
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
  return node instanceof Element && !!node.querySelector("[type=checkbox]:checked:not([checked])");
}

function isSaved({ form, newest }: Draft): boolean {
  if (!newest || mayBeRejected(form)) return false;
  return isEdited(form) && describeValues(form) === describeValues(newest);
}

/** Whether a form that may have been rejected has turned out to be saved. */
function isConfirmed({ form, newest }: Draft): boolean {
  return !!newest && mayBeRejected(form) && isAccepted(form, newest);
}

/** Returns `news` without its changes to a form. One that may have been rejected is held whole. */
function holdDraft(draft: Draft, block: Block, olds: Tree[], news: Tree[]): Tree[] {
  const { form } = draft;
  const enclosesBlock = contains(form, block.start);
  const isWhole = mayBeRejected(form);
  if (isWhole && enclosesBlock) {
    const parts: unknown[] = [...listFields(form), ...form.querySelectorAll(ERRORS)];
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
