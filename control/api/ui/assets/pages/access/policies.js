// ACL policies: the list, and one of them to create, change and delete.

import { html, useState } from "../../preact.js";
import { at, send, useAsked, useLive } from "../../api.js";
import { Act, Facts, go } from "../../look.js";
import { FilteredTable } from "../../components/filtered-table.js";
import { Field, Form } from "../../components/form.js";
import { PageHeader } from "../../components/page.js";
import { Empty, Loaded } from "../../components/states.js";

/**
 * @typedef {{ Name: string, Description: string, Rules: string, ModifyIndex: number,
 *   JobACL?: { Namespace: string, JobID: string, Group: string, Task: string } | null }} Reply
 */

const LIST = "/ui/policies";
const EXAMPLE = 'namespace "default" {\n  policy = "read"\n}\n\nnode {\n  policy = "read"\n}\n';

/** @param {string} name */
const apiPath = (name) => `/v1/acl/policy/${encodeURIComponent(name)}`;

/** @param {{ name: string }} props */
export const PolicyLink = ({ name }) => html`<a href="${LIST}/name/${encodeURIComponent(name)}">${name}</a>`;

/** @type {import("../../components/table.js").Column<Reply>[]} */
const COLUMNS = [
  { title: "Policy", value: ({ Name }) => Name, cell: ({ Name }) => html`<${PolicyLink} name=${Name} />` },
  { title: "Description", wrap: true, value: ({ Description }) => Description },
];

export function Policies() {
  const state = useLive("policies", (news) => news("/v1/acl/policies"));
  const empty = html`
    <${Empty} icon="policy" title="No policies yet" command="meshctl acl policy apply readers readers.hcl">
      A policy says what the tokens that have it may do.
    <//>`;
  return html`
    <${PageHeader} title="Policies"><a class="button main" href="${LIST}/new">New policy</a><//>
    <${Loaded} state=${state} what="policies">${(/** @type {Reply[]} */ policies) => html`
      <${FilteredTable} label="Policies" rows=${policies} columns=${COLUMNS} sort="Policy" empty=${empty} />`}
    <//>`;
}

/** @param {{ name: string }} props Without a name, it creates one. */
export function Policy({ name }) {
  const stored = useAsked(name ? apiPath(name) : undefined);
  const state = name ? stored : { data: { Name: "", Description: "", Rules: EXAMPLE, ModifyIndex: 0 } };
  return html`
    <${PageHeader} title=${name || "New policy"} parents=${[["Policies", LIST]]} />
    <${Loaded} state=${state} what="this policy">${(/** @type {Reply} */ policy) => html`
      <${Facts} of=${[
        ["Applies to tasks in namespace", policy.JobACL?.Namespace], ["Job", policy.JobACL?.JobID],
        ["Group", policy.JobACL?.Group], ["Task", policy.JobACL?.Task],
      ]} />
      <${Editor} policy=${policy} />`}
    <//>`;
}

/** Overwrites neither a policy of the same name nor somebody else's change. @param {{ policy: Reply }} props */
function Editor({ policy }) {
  const isNew = !policy.Name;
  const [index, setIndex] = useState(policy.ModifyIndex);
  const [name, setName] = useState(policy.Name);
  const [description, setDescription] = useState(policy.Description);
  const [rules, setRules] = useState(policy.Rules);
  const path = at(apiPath(name), { cas: index });
  const save = async () => {
    const body = { Name: name, Description: description, Rules: rules, JobACL: policy.JobACL };
    const answer = await send(path, { method: "POST", body });
    if (isNew) go(LIST);
    else setIndex(Number(answer.headers.get("X-Nomad-Index")));
  };
  const remove = () => send(path, { method: "DELETE" }).then(() => go(LIST));
  const actions = !isNew && html`
    <${Act} isDanger question="Delete the policy ${name}? Tokens lose what it allows." act=${remove}>Delete<//>`;
  return html`
    <${Form} submit=${save} verb=${isNew ? "Create" : "Save"} actions=${actions}>
      ${isNew && html`
        <${Field} label="Name" value=${name} set=${setName} required hint="Letters, digits and hyphens." />`}
      <${Field} label="Description" value=${description} set=${setDescription} />
      <${Field} label="Rules" rows=${16} value=${rules} set=${setRules} required hint="In HCL or JSON." />
    <//>`;
}
