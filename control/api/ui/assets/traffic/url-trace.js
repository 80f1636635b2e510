// Answers "where does this URL go?", as `meshctl route trace` does.

import { html, useState } from "../preact.js";
import { at, useAsked } from "../api.js";
import { Facts, ServiceLink, placeOf } from "../look.js";
import { Notice, Section } from "../components/page.js";

/**
 * @typedef {object} Trace
 * @property {{ summary: string, outcome: string, host_reason: string, path_reason: string,
 *   route: { route: string } | null, chosen: { service: string, address: string, url: string } | null }} Explanation
 * @property {string} InstanceNode
 * @property {string} Cause
 */

/** A URL may belong to any namespace, whichever one the page shows. */
export function UrlTrace() {
  const [typed, setTyped] = useState("");
  const [url, setUrl] = useState("");
  /** @type {import("../api.js").Loading<Trace>} */
  const { data, problem } = useAsked(url ? at("/v1/mesh/cluster/trace-url", { url, namespace: "*" }) : undefined);
  /** @param {Event} event */
  const submit = (event) => {
    event.preventDefault();
    setUrl(typed.trim());
  };
  /** @param {{ target: HTMLInputElement }} event */
  const type = ({ target }) => {
    setTyped(target.value);
    setUrl("");
  };
  return html`
    <${Section} title="Where does a URL go?">
      <form class="toolbar" onSubmit=${submit}>
        <input name="url" aria-label="URL" placeholder="shop.example.com/cart" size="50" value=${typed}
          onInput=${type} />
        <button type="submit">Trace</button>
      </form>
      ${problem && html`<${Notice} tone="bad" title="Failed to trace the URL">${problem.message}<//>`}
      ${data && html`<${Answer} of=${data} />`}
    <//>`;
}

/** @param {{ of: Trace }} props */
function Answer({ of: { Explanation, InstanceNode, Cause } }) {
  const { summary, outcome, route, chosen } = Explanation;
  const facts = [
    ["Route", route?.route],
    ["Host", Explanation.host_reason],
    ["Path", Explanation.path_reason],
    ["Service", chosen && html`<${ServiceLink} ...${placeOf(chosen.service)} />`],
    ["Instance", [chosen?.address, InstanceNode].filter(Boolean).join(" on ")],
    ["It receives", chosen?.url],
    ["Cause", Cause],
  ];
  const isServed = ["forward", "passthrough", "redirect"].includes(outcome);
  return html`<${Notice} tone=${isServed ? "info" : "warn"} title=${summary}><${Facts} of=${facts} /><//>`;
}
