// One allocation: its tasks with what they use, their events, checks and logs.

import { html, useEffect, useState } from "./preact.js";
import { at, pause, send, useHistory, useLive, usePolled, useSeen } from "./api.js";
import {
  Act, Ago, AllocationLink, Chart, Choice, Facts, JobLink, NodeLink, Shown, Status, Table, Tail, bytes, short,
} from "./look.js";

/** Characters of a log that the page keeps; older ones are dropped. */
const LOG_MAX = 200_000;

export function Allocation({ name }) {
  const state = useLive(name, async (news, read) => {
    const allocation = await news(`/v1/allocation/${name}`);
    const checks = await read(`/v1/client/allocation/${name}/checks`).catch(() => ({}));
    return { allocation, checks: Object.values(checks) };
  });
  return html`
    <h1>Allocation ${short(name)}</h1>
    <${Shown} state=${state}>${({ allocation, checks }) => html`<${Details} of=${allocation} checks=${checks} />`}<//>`;
}

function Details({ of, checks }) {
  const isRunning = of.ClientStatus === "running";
  const { data: usage } = usePolled(isRunning ? `/v1/client/allocation/${of.ID}/stats` : undefined);
  const history = useHistory(usage);
  const post = (path) => send(path, { method: "POST", body: { AllTasks: true } });
  const tasks = Object.entries(of.TaskStates ?? {});
  return html`
    <${Facts} of=${[
      ["Status", html`<${Status} of=${of.ClientStatus} /> ${of.ClientDescription}`],
      ["Job", html`<${JobLink} id=${of.JobID} namespace=${of.Namespace} />`], ["Name", of.Name],
      ["Node", html`<${NodeLink} id=${of.NodeID} name=${of.NodeName} />`],
      ["Address", of.NetworkStatus?.Address],
      ["Ports", ports(of)],
      ["Created", html`<${Ago} time=${of.CreateTime} />`],
      ["Replaces", of.PreviousAllocation && html`<${AllocationLink} id=${of.PreviousAllocation} />`],
      ["Replaced by", of.NextAllocation && html`<${AllocationLink} id=${of.NextAllocation} />`],
    ]} />
    <div class="actions">
      ${isRunning && html`
        <${Act} question="Restart all tasks?" act=${() => post(`/v1/client/allocation/${of.ID}/restart`)}>Restart<//>`}
      ${(isRunning || of.ClientStatus === "pending") && html`
        <${Act} question="Stop this allocation? It will be rescheduled."
          act=${() => post(`/v1/allocation/${of.ID}/stop`)}>Stop<//>`}
      <a class="button" href="/ui/allocations/${of.ID}/fs/">Files</a>
    </div>
    <h2>Tasks</h2>
    <${Table} columns=${["Task", "Status", "#Restarts", "#CPU", "#Memory", "Started", ""]}
      rows=${tasks.map(([name, task]) => [
        name, html`<${Status} of=${task.Failed ? "failed" : task.State} />`, task.Restarts, ...used(history, name),
        html`<${Ago} time=${task.StartedAt} />`,
        task.State === "running" && html`
          <a class="button" target="_blank" rel="opener" href=${terminalOf(of, name)}>Terminal</a>`,
      ])} />
    ${checks.length > 0 && html`
      <h2>Checks</h2>
      <${Table} columns=${["Service", "Check", "Status", ""]} rows=${checks.map((check) => [
        check.Service, check.Check, html`<${Status} of=${check.Health} />`, check.Output,
      ])} />`}
    <${Logs} id=${of.ID} tasks=${of.TaskStates ?? {}} />
    <h2>Events</h2>
    <${Table} columns=${["Time", "Task", "Event", ""]} rows=${events(tasks)} />`;
}

function ports({ AllocatedResources }) {
  const all = AllocatedResources?.Shared?.Ports ?? [];
  return all.map((port) => `${port.Label} ${port.HostIP}:${port.Value}`).join(", ");
}

/** The window gets to know who is signed in, as long as it knows who opened it. */
function terminalOf({ ID, JobID, Namespace, TaskGroup }, task) {
  const names = [JobID, TaskGroup, task].map(encodeURIComponent).join("/");
  return at(`/ui/exec/${names}`, { allocation: ID, namespace: Namespace });
}

/** CPU and memory of a task over the last minutes, and how much it may use. */
function used(history, name) {
  const tasks = history.map((usage) => usage.Tasks?.[name]).filter(Boolean);
  const newest = tasks.at(-1);
  if (!newest) return ["", ""];
  const mhz = tasks.map((task) => task.ResourceUsage.CpuStats.TotalTicks);
  const memory = tasks.map((task) => task.ResourceUsage.MemoryStats.Usage);
  const { CpuMhz, MemoryMB } = newest.Allowed;
  const most = MemoryMB * 2 ** 20;
  return [
    html`<${Chart} label="CPU" values=${mhz} most=${CpuMhz} /> ${Math.round(mhz.at(-1))} of ${CpuMhz} MHz`,
    html`<${Chart} label="Memory" values=${memory} most=${most} /> ${bytes(memory.at(-1))} of ${MemoryMB} MiB`,
  ];
}

function events(tasks) {
  const all = tasks.flatMap(([name, task]) => task.Events.map((event) => ({ name, ...event })));
  return all.sort((one, other) => other.Time - one.Time)
    .map((event) => [html`<${Ago} time=${event.Time} />`, event.name, event.Type, event.DisplayMessage]);
}

function Logs({ id, tasks }) {
  const names = Object.keys(tasks);
  const [chosen, setTask] = useState();
  // A new allocation has no tasks yet, and those that have not started have no log.
  const task = chosen ?? names[0];
  const hasStarted = Boolean(tasks[task]?.StartedAt);
  const isSeen = useSeen();
  const [type, setType] = useState("stdout");
  const [text, setText] = useState("");
  useEffect(() => {
    if (!task || !isSeen) return;
    const stop = new AbortController();
    setText("");
    follow(id, task, type, setText, stop.signal);
    return () => stop.abort();
  }, [id, task, type, hasStarted, isSeen]);
  return html`
    <div class="heading">
      <h2>Log</h2>
      <${Choice} name="Task" value=${task} choices=${names} set=${setTask} />
      <${Choice} name="Output" value=${type} choices=${["stdout", "stderr"]} set=${setType} />
    </div>
    <${Tail} text=${text || "No output yet."} label="Log" />`;
}

/** Shows a task's newest output, and what it writes from now on, also after the server or the agent was away. */
async function follow(id, task, type, show, signal) {
  const query = { task, type, follow: true, plain: true, origin: "end", offset: LOG_MAX / 4 };
  let text = "";
  while (!signal.aborted) {
    try {
      const answer = await send(at(`/v1/client/fs/logs/${id}`, query), { signal });
      const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
      show(text = "");
      for (let part = await reader.read(); !part.done && !signal.aborted; part = await reader.read()) {
        show(text = (text + part.value).slice(-LOG_MAX));
      }
    } catch (problem) {
      if (signal.aborted) return;
      show(`${text}\n${problem.message}\n`);
      // Only another token helps, and with that the page is loaded anew.
      if (problem.status === 403) return;
    }
    await pause(5000);
  }
}
