// Who changed a job's version or a deployment, and when.

import { html } from "../preact.js";
import { Ago } from "../look.js";

/** @import { JobChange } from "../job/types.js" */

/** @param {JobChange} change */
export const authorOf = ({ Author }) => Author?.Label ?? "automatic";

/** @param {JobChange} change */
const describe = ({ Action, Author }) => Author ? `${Action} by ${Author.Label}` : `${Action} automatically`;

/** @param {{ of?: JobChange[] }} props */
export const Changes = ({ of = [] }) => of.map((change) => html`
  <p class="quiet">${describe(change)}, <${Ago} time=${change.Time} /></p>`);
