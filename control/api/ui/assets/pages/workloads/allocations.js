// The allocations of all jobs.

import { html } from "../../preact.js";
import { currentNamespace } from "../../app/scope.js";
import { Allocations } from "../../components/allocations.js";
import { PageHeader } from "../../components/page.js";
import { Empty } from "../../components/states.js";

export const AllAllocations = () => html`
  <${PageHeader} title="Allocations" />
  <${Allocations} namespace=${currentNamespace()} empty=${html`
    <${Empty} icon="allocation" title="No allocations yet" command="meshctl job run web.nomad.hcl">
      An allocation is one instance of a job's group, on one node.
    <//>`} />`;
