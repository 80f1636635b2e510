// One evaluation: what caused it, what it placed, and why it could not place the rest.

import { html } from "../../preact.js";
import { useLive } from "../../api.js";
import { Ago, Facts, JobLink, NodeLink, Status, short } from "../../look.js";
import { Allocations } from "../../components/allocations.js";
import { PageHeader, Section } from "../../components/page.js";
import { Unplaced } from "../../components/placement.js";
import { Loaded } from "../../components/states.js";
import { EvaluationLink } from "./evaluations.js";

/**
 * @typedef {{ ID: string, Namespace: string, JobID: string, NodeID: string, DeploymentID: string, Status: string,
 *   StatusDescription: string, TriggeredBy: string, Priority: number, WaitUntil: string | null, PreviousEval: string,
 *   BlockedEval: string, FailedTGAllocs: Record<string, import("../../components/placement.js").Failure> | null,
 *   CreateTime: number }} Reply
 */

/** @param {{ name: string }} props */
export function Evaluation({ name }) {
  /** @type {import("../../api.js").Loading<Reply>} */
  const state = useLive(name, (news) => news(`/v1/evaluation/${name}`));
  return html`
    <${PageHeader} title="Evaluation ${short(name)}" parents=${[["Evaluations", "/ui/evaluations"]]}
      badge=${state.data && html`<${Status} of=${state.data.Status} />`} description=${state.data?.StatusDescription} />
    <${Loaded} state=${state} what="this evaluation">${details}<//>`;
}

/** @param {Reply} evaluation */
function details(evaluation) {
  const { ID, Namespace, JobID, NodeID, DeploymentID, WaitUntil, PreviousEval, BlockedEval } = evaluation;
  return html`
    <${Unplaced} groups=${Object.entries(evaluation.FailedTGAllocs ?? {})} />
    <${Facts} of=${[
      ["Job", html`<${JobLink} id=${JobID} namespace=${Namespace} />`],
      ["Namespace", Namespace],
      ["Triggered by", evaluation.TriggeredBy],
      ["Node", NodeID && html`<${NodeLink} id=${NodeID} />`],
      ["Priority", evaluation.Priority],
      ["Created", html`<${Ago} time=${evaluation.CreateTime} />`],
      ["Waits until", WaitUntil && new Date(WaitUntil).toLocaleString()],
      ["Deployment", DeploymentID && html`
        <a class="id" href="/ui/deployments/${DeploymentID}">${short(DeploymentID)}</a>`],
      ["Follows", PreviousEval && html`<${EvaluationLink} id=${PreviousEval} />`],
      ["Blocked as", BlockedEval && html`<${EvaluationLink} id=${BlockedEval} />`],
    ]} />
    <${Section} title="Placed allocations">
      <${Allocations} namespace=${Namespace} evaluation=${ID} empty="This evaluation placed nothing." />
    <//>`;
}
