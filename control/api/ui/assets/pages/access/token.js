// One ACL token, to create, change and delete. Its secret is shown once, when it is created.

import { html, useState } from "../../preact.js";
import { ask, at, send, useOnce } from "../../api.js";
import { Act, Ago, Facts, go, short } from "../../look.js";
import { Checkboxes, Field, FieldGroup, Form } from "../../components/form.js";
import { Notice, PageHeader, Segmented } from "../../components/page.js";
import { Copyable, Loaded } from "../../components/states.js";
import { LIST, expiry, roleNames } from "./tokens.js";

/** @import { Reply } from "./tokens.js" */
/** @typedef {{ token: Reply, policies: string[], roles: string[] }} Choices */

/** @type {Reply} */
const BLANK = { AccessorID: "", Name: "", Type: "client", Policies: [], Roles: [], ModifyIndex: 0 };

/** @param {{ name: string }} props The accessor ID. Without one, it creates a token. */
export function Token({ name }) {
  const state = useOnce(name, async (signal) => {
    /** @param {string} path */
    const names = async (path) =>
      /** @type {{ Name: string }[]} */ (await ask(path, { signal })).map(({ Name }) => Name);
    const [token, policies, roles] = await Promise.all([
      name ? ask(`/v1/acl/token/${name}`, { signal }) : BLANK, names("/v1/acl/policies"), names("/v1/acl/roles"),
    ]);
    return { token, policies, roles };
  });
  const title = name ? state.data?.token.Name || `Token ${short(name)}` : "New token";
  return html`
    <${PageHeader} title=${title} parents=${[["Tokens", LIST]]} />
    <${Loaded} state=${state} what="tokens">${(/** @type {Choices} */ data) => html`
      ${name && facts(data.token)}<${Editor} ...${data} />`}
    <//>`;
}

/** @param {Reply} token */
const facts = (token) => html`
  <${Facts} of=${[
    ["Accessor ID", html`<span class="id">${token.AccessorID}</span>`],
    ["Created", html`<${Ago} time=${token.CreateTime} />`],
    ["Expires", expiry(token)],
  ]} />`;

/** @param {Choices} props */
function Editor({ token, policies, roles }) {
  const isNew = !token.AccessorID;
  const [index, setIndex] = useState(token.ModifyIndex);
  const [name, setName] = useState(token.Name);
  const [type, setType] = useState(token.Type);
  const [chosenPolicies, choosePolicies] = useState(token.Policies ?? []);
  const [chosenRoles, chooseRoles] = useState(roleNames(token).filter(Boolean));
  const [ttl, setTtl] = useState("");
  const [secret, setSecret] = useState("");
  if (secret) return created(secret);

  const isClient = type === "client";
  const path = isNew ? "/v1/acl/token" : `/v1/acl/token/${token.AccessorID}`;
  const save = async () => {
    const grants = isClient && { Policies: chosenPolicies, Roles: chosenRoles.map((Name) => ({ Name })) };
    const kept = isNew
      ? { ExpirationTTL: ttl.trim() || undefined }
      : { AccessorID: token.AccessorID, Global: token.Global };
    const body = { Name: name, Type: type, ...grants, ...kept };
    /** @type {Reply} */
    const stored = await ask(at(path, { cas: isNew ? undefined : index }), { method: "POST", body });
    if (isNew) setSecret(stored.SecretID ?? "");
    else setIndex(stored.ModifyIndex);
  };
  const remove = () => send(path, { method: "DELETE" }).then(() => go(LIST));
  const actions = !isNew && html`
    <${Act} isDanger question="Delete this token? Whoever uses it loses access at once." act=${remove}>Delete<//>`;
  // A token may name a policy that does not exist yet.
  const policyNames = [...new Set([...policies, ...token.Policies ?? []])];
  return html`
    <${Form} submit=${save} verb=${isNew ? "Create" : "Save"} actions=${actions}>
      <${Field} label="Name" value=${name} set=${setName} placeholder="Who or what uses it" />
      <${FieldGroup} label="Type" hint=${!isClient && "A management token may do everything."}>
        <${Segmented} label="Type" value=${type} set=${setType}
          choices=${[["client", "Client"], ["management", "Management"]]} />
      <//>
      ${isClient && html`
        <${FieldGroup} label="Policies"
          hint=${!policyNames.length && html`There are none yet. <a href="/ui/policies/new">Create a policy</a>`}>
          <${Checkboxes} names=${policyNames} chosen=${chosenPolicies} set=${choosePolicies} />
        <//>`}
      ${isClient && roles.length > 0 && html`
        <${FieldGroup} label="Roles"><${Checkboxes} names=${roles} chosen=${chosenRoles} set=${chooseRoles} /><//>`}
      ${isNew && html`<${Field} label="Expires after" value=${ttl} set=${setTtl} hint="Such as 8h. Empty: never." />`}
    <//>`;
}

/** @param {string} secret */
const created = (secret) => html`
  <${Notice} tone="good" title="The token was created. Copy its secret ID now: this page does not show it again.">
    <${Copyable} text=${secret} />
  <//>
  <a class="button" href=${LIST}>Done</a>`;
