// The servers' messages, in which names are between backticks.

import { html } from "../preact.js";

/**
 * Shows those names as code. Everything stays text.
 * @param {{ text: string }} props
 */
export const Prose = ({ text }) =>
  text.split(/`([^`]+)`/).map((part, position) => position % 2 ? html`<code>${part}</code>` : part);
