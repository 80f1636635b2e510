// Asks before a page with unsaved changes is left.

import { useLayoutEffect } from "../preact.js";

let hasUnsavedChanges = false;

/**
 * For the page's one editor.
 * @param {boolean} isChanged
 */
export function useUnsaved(isChanged) {
  useLayoutEffect(() => {
    hasUnsavedChanges = isChanged;
    return forgetChanges;
  });
}

/** To be called before an editor leaves its page because it has saved or deleted its object. */
export function forgetChanges() {
  hasUnsavedChanges = false;
}

export const mayLeave = () => !hasUnsavedChanges || confirm("Leave this page, and discard your changes?");

/** @param {BeforeUnloadEvent} event */
export function askBeforeUnload(event) {
  if (hasUnsavedChanges) event.preventDefault();
}
