// The state of a job.

import { html } from "../preact.js";
import { Badge } from "./page.js";

/** @type {Record<string, import("./page.js").Tone>} */
const TONES = {
  "Healthy": "good", "Deploying": "info", "Awaiting promotion": "warn", "Degraded": "warn", "Failed": "bad",
};

/** @param {{ state: string }} props */
export const JobState = ({ state }) => html`<${Badge} tone=${TONES[state]}>${state}<//>`;
