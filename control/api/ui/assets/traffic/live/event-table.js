// Requests and flows as a table.

import { html } from "../../preact.js";
import { Facts, ServiceLink, counted, placeOf } from "../../look.js";
import { Badge } from "../../components/page.js";
import { Table } from "../../components/table.js";
import { NONE, latency, size } from "../format.js";

/** @import { TapEvent, TapRequest } from "./types.js" */

const TIME = new Intl.DateTimeFormat([], {
  hour: "2-digit", minute: "2-digit", second: "2-digit", fractionalSecondDigits: 3, hourCycle: "h23",
});

/** Characters of a request that are shown. Its client chooses their number. */
const REQUEST_LENGTH_MAX = 200;

/**
 * One end of a call: its service and its address, as far as they are known.
 * @param {{ service: string, address: string | null }} props
 */
const End = ({ service, address }) => html`
  <div class="live-end" title=${[service, address].filter(Boolean).join(" ")}>
    ${service && html`<${ServiceLink} ...${placeOf(service)} />`}
    ${address ? html`<div class=${service ? "id quiet" : "id"}>${address}</div>` : !service && NONE}
  </div>`;

/** @param {TapEvent} event */
function describe(event) {
  if (event.Type === "flow") return `${event.Protocol} ${event.Destination}`;
  const text = event.Method ? `${event.Method} ${event.Host}${event.Path}` : `${event.Protocol} ${event.Route}`;
  return text.length > REQUEST_LENGTH_MAX ? `${text.slice(0, REQUEST_LENGTH_MAX)}…` : text;
}

/** A request's line, which opens to all that is known of it. @param {{ of: TapRequest }} props */
function Request({ of }) {
  const facts = [
    ["URL", of.Host + of.Path], ["Protocol", of.Protocol], ["Route", of.Route || "none"], ["Client", of.Client],
    ["Node", of.Node], ["Received", size(of.RequestBytes)], ["Sent", size(of.ResponseBytes)], ["Trace", of.TraceID],
  ];
  return html`<details><summary><code>${describe(of)}</code></summary><${Facts} of=${facts} /></details>`;
}

/** @param {{ of: TapRequest }} props */
function RequestResult({ of: { Status, GrpcStatus, Retries, Cause } }) {
  const tone = Status >= 500 ? "bad" : Status >= 400 || GrpcStatus ? "warn" : "good";
  const notes = [GrpcStatus !== null && `gRPC ${GrpcStatus}`, Retries > 0 && counted(Retries + 1, "attempt"), Cause];
  return html`
    ${Status > 0 && html`<${Badge} tone=${tone}>${Status}<//>${" "}`}
    <span class="quiet">${notes.filter(Boolean).join(", ")}</span>`;
}

/** @type {import("../../components/table.js").Column<TapEvent>[]} */
const COLUMNS = [
  {
    title: "Time", secondary: true,
    cell: ({ TimeMs }) => html`
      <time class="id" datetime=${new Date(TimeMs).toISOString()}>${TIME.format(TimeMs)}</time>`,
  },
  {
    title: "From", secondary: true,
    // A flow that was balanced at its socket had no port yet.
    cell: ({ Caller, Client, Type }) => html`
      <${End} service=${Caller} address=${Type === "flow" ? Client.replace(/:0$/, "") : Client} />`,
  },
  { title: "To", cell: ({ Service, Instance }) => html`<${End} service=${Service} address=${Instance} />` },
  {
    title: "Request or flow", wrap: true,
    cell: (event) => event.Type === "request"
      ? html`<${Request} of=${event} />`
      : html`<code>${describe(event)}</code>`,
  },
  {
    title: "Result", wrap: true,
    cell: (event) => event.Type === "request"
      ? html`<${RequestResult} of=${event} />`
      : html`<${Badge} tone=${event.Reason ? "bad" : "neutral"}>${event.Reason || "new flow"}<//>`,
  },
  {
    title: "Duration", numeric: true, secondary: true,
    cell: (event) => event.Type === "request" ? latency(event.DurationMs) : NONE,
  },
  { title: "Node", shownFrom: "medium", cell: ({ Node }) => Node },
];

/** @param {{ events: (TapEvent & { id: number })[], empty: string }} props */
export const EventTable = ({ events, empty }) => html`
  <${Table} label="Requests and flows" rows=${events} columns=${COLUMNS} empty=${empty}
    rowKey=${(/** @type {{ id: number }} */ { id }) => id} />`;
