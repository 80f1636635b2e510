// The status of a deployment. One that runs is not green, because it may still fail or be waiting for somebody.

import { html } from "../preact.js";
import { Badge } from "../components/page.js";
import { isPromotable } from "./progress.js";

/** @type {Record<string, string | undefined>} */
const TONES = { successful: "good", failed: "bad", cancelled: "neutral", running: "info" };

/** @param {{ of: import("./types.js").Deployment }} props */
export function DeploymentStatus({ of: { Status, TaskGroups } }) {
  const status = Status === "running" && isPromotable(Object.values(TaskGroups)) ? "awaiting promotion" : Status;
  return html`<${Badge} tone=${TONES[status] ?? "warn"}>${status}<//>`;
}
