// One allocation: its tasks with what they use, their events, checks and logs.

import { html, useEffect, useState } from "./preact.js";
import { at, pause, send, useLive, usePolled, useSeen } from "./api.js";
import {
  Act, Ago, AllocationLink, Bar, Choice, Facts, JobLink, NodeLink, Status, bytes, jobPath, short,
} from "./look.js";
import { LogView } from "./components/log-view.js";
import { PageHeader, Section } from "./components/page.js";
import { Loaded } from "./components/states.js";
import { Table } from "./components/table.js";
import { Causes } from "./job/causes.js";
import { AllocationCharts } from "./traffic/allocation-charts.js";

/** Characters of a log that the page keeps; older ones are dropped. */
const LOG_MAX = 200_000;

export function Allocation({ name }) {
  const state = useLive(name, async (news, read) => {
    const allocation = await news(`/v1/allocation/${name}`);
    const checks = await read(`/v1/client/allocation/${name}/checks`).catch(() => ({}));
    return { allocation, checks: Object.values(checks) };
  });
  return html`
    ${!state.data && html`<${PageHeader} title="Allocation ${short(name)}" />`}
    <${Loaded} what="this allocation" state=${state}>${({ allocation, checks }) => html`
      <${Details} of=${allocation} checks=${checks} />`}
    <//>`;
}

function Details({ of, checks }) {
  const isRunning = of.ClientStatus === "running";
  const { data: usage } = usePolled(isRunning ? `/v1/client/allocation/${of.ID}/stats` : undefined);
  const { data: health } = usePolled(`/v1/mesh/allocation/${of.ID}/health`);
  const post = (path) => send(path, { method: "POST", body: { AllTasks: true } });
  const tasks = Object.entries(of.TaskStates ?? {}).map(([name, task]) => ({ name, ...task, ...used(usage, name) }));
  return html`
    <${PageHeader} title="Allocation ${short(of.ID)}" badge=${html`<${Status} of=${of.ClientStatus} />`}
      parents=${[["Jobs", "/ui/jobs"], [of.JobID, jobPath(of.JobID, of.Namespace)]]}
      description=${of.ClientDescription}>
      <a class="button" href="/ui/allocations/${of.ID}/fs/">Files</a>
      ${isRunning && html`
        <${Act} question="Restart all tasks?" act=${() => post(`/v1/client/allocation/${of.ID}/restart`)}>Restart<//>`}
      ${(isRunning || of.ClientStatus === "pending") && html`
        <${Act} isDanger question="Stop this allocation? It will be rescheduled."
          act=${() => post(`/v1/allocation/${of.ID}/stop`)}>Stop<//>`}
    <//>
    ${health && html`<${Causes} of=${health} />`}
    <${Facts} of=${[
      ["Job", html`<${JobLink} id=${of.JobID} namespace=${of.Namespace} />`], ["Name", of.Name],
      ["Node", html`<${NodeLink} id=${of.NodeID} name=${of.NodeName} />`],
      ["Address", of.NetworkStatus?.Address],
      ["Ports", ports(of)],
      ["Created", html`<${Ago} time=${of.CreateTime} />`],
      ["Replaces", of.PreviousAllocation && html`<${AllocationLink} id=${of.PreviousAllocation} />`],
      ["Replaced by", of.NextAllocation && html`<${AllocationLink} id=${of.NextAllocation} />`],
    ]} />
    <${Section} title="Tasks">
      <${Table} label="Tasks" rows=${tasks} empty="No task has started yet." columns=${[
        { title: "Task", value: (task) => task.name },
        { title: "Status", value: (task) => task.State,
          cell: (task) => html`<${Status} of=${task.Failed ? "failed" : task.State} />` },
        { title: "Restarts", numeric: true, value: (task) => task.Restarts },
        { title: "CPU", numeric: true, secondary: true, value: (task) => task.mhz, cell: (task) => task.cpuBar },
        { title: "Memory", numeric: true, secondary: true, value: (task) => task.memory,
          cell: (task) => task.memoryBar },
        { title: "Started", numeric: true, secondary: true, value: (task) => task.StartedAt,
          cell: (task) => html`<${Ago} time=${task.StartedAt} />` },
        { title: "", numeric: true, cell: (task) => task.State === "running" && html`
          <a class="button" target="_blank" rel="opener" href=${terminalOf(of, task.name)}>Terminal</a>` },
      ]} />
    <//>
    ${checks.length > 0 && html`
      <${Section} title="Checks">
        <${Table} label="Checks" rows=${checks} columns=${[
          { title: "Service", value: (check) => check.Service }, { title: "Check", value: (check) => check.Check },
          { title: "Status", value: (check) => check.Health, cell: (check) => html`<${Status} of=${check.Health} />` },
          { title: "Output", wrap: true, value: (check) => check.Output },
        ]} />
      <//>`}
    <${Logs} id=${of.ID} tasks=${of.TaskStates ?? {}} />
    <${AllocationCharts} allocation=${of} />
    <${Section} title="Events">
      <${Table} label="Events" rows=${events(tasks)} sort="Time" descending columns=${[
        { title: "Time", value: (event) => event.Time, cell: (event) => html`<${Ago} time=${event.Time} />` },
        { title: "Task", secondary: true, value: (event) => event.name },
        { title: "Event", value: (event) => event.Type },
        { title: "Message", wrap: true, value: (event) => event.DisplayMessage },
      ]} />
    <//>`;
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

/** CPU and memory of a task, and how much it may use. */
function used(usage, name) {
  const task = usage?.Tasks?.[name];
  if (!task) return {};
  const mhz = task.ResourceUsage.CpuStats.TotalTicks;
  const memory = task.ResourceUsage.MemoryStats.Usage;
  const { CpuMhz, MemoryMB } = task.Allowed;
  const most = MemoryMB * 2 ** 20;
  return {
    mhz, cpuBar: html`${Math.round(mhz)} of ${CpuMhz} MHz <${Bar} label="CPU" used=${mhz} of=${CpuMhz} />`,
    memory, memoryBar: html`${bytes(memory)} of ${MemoryMB} MiB <${Bar} label="Memory" used=${memory} of=${most} />`,
  };
}

const events = (tasks) => tasks.flatMap(({ name, Events }) => Events.map((event) => ({ name, ...event })));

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
    <${Section} title="Log">
      <${LogView} text=${text || "No output yet."} label="Log">
        <${Choice} name="Task" value=${task} choices=${names} set=${setTask} />
        <${Choice} name="Output" value=${type} choices=${["stdout", "stderr"]} set=${setType} />
      <//>
    <//>`;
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
