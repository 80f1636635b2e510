// The differences between two versions of a job, and what a plan would do with them.

import { html } from "./preact.js";

const SIGNS = { Added: "+", Deleted: "-", Edited: "~", None: " " };

export const Difference = ({ of }) => html`<pre class="diff">${[...lines(of, 0)]}</pre>`;

/** The lines of a difference, as `meshctl job plan` writes them. */
function* lines({ Type, Name, ID, Fields, Objects, TaskGroups, Tasks, Annotations, Updates }, depth) {
  const notes = [...(Annotations ?? []), ...Object.entries(Updates ?? {}).map(([what, count]) => `${count} ${what}`)];
  yield line(Type, depth, [Name ?? ID, notes.length && `(${notes.join(", ")})`].filter(Boolean).join(" "));
  for (const field of Fields ?? []) {
    if (field.Type !== "None") yield line(field.Type, depth + 1, `${field.Name}: ${change(field)}`);
  }
  for (const part of [...(Objects ?? []), ...(TaskGroups ?? []), ...(Tasks ?? [])]) {
    if (part.Type !== "None" || Object.keys(part.Updates ?? {}).length) yield* lines(part, depth + 1);
  }
}

const change = ({ Type, Old, New }) => Type === "Edited" ? `${Old} → ${New}` : Type === "Deleted" ? Old : New;

function line(type, depth, text) {
  const whole = `${SIGNS[type]} ${"  ".repeat(depth)}${text}\n`;
  return html`<span class=${type.toLowerCase()}>${whole}</span>`;
}
