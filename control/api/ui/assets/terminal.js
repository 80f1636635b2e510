// A terminal in a task, in a window of its own: Nomad's websocket for programs, with xterm.js in front of it.

import { html, useEffect, useRef, useState } from "./preact.js";
import { ask, at, base64, bytesOf, send, token } from "./api.js";
import { inRegion } from "./app/scope.js";
import { SignIn } from "./components/states.js";

/** Most tasks have it. */
const SHELL = "/bin/sh";

const LOOK = { cursorBlink: true, fontSize: 14, fontFamily: "ui-monospace, monospace", scrollback: 10_000 };

/** The address is that of Nomad's: the job, and then its group and task. */
export function Terminal({ name, rest }) {
  const [group, task] = rest.split("/");
  const query = new URLSearchParams(location.search);
  const [command, setCommand] = useState(query.get("command") || SHELL);
  const [{ told, problem }, set] = useState({});
  // Each start has a number, so that the same command can be run again. Any web page may have a link with a command, so
  // that waits for the user.
  const [start, again] = useState(query.has("command") ? 0 : 1);
  const place = useRef();
  useEffect(() => {
    if (!start) return;
    let close = () => {};
    let isOver = false;
    set({});
    const [tell, fail] = [(told) => set({ told }), (problem) => set({ problem })];
    open(place.current, { job: name, group, task, query, command, tell, fail })
      .then((opened) => isOver ? opened() : close = opened, fail);
    return () => { isOver = true; close(); };
  }, [start]);
  const submit = (event) => { event.preventDefault(); again(start + 1); };
  return html`
    <div class="terminal">
      <form onSubmit=${submit}>
        <strong>${task}</strong> <span class="quiet">of ${name}</span>
        <label>Command <input value=${command} onInput=${(event) => setCommand(event.target.value)} /></label>
        <button>${start ? "Restart" : "Start"}</button>
        <span role="status">${problem?.message ?? told}</span>
      </form>
      ${[401, 403].includes(problem?.status) && html`<${SignIn} />`}
      <div class="screen" ref=${place}></div>
    </div>`;
}

/** Starts the program. Returns how to end it. */
async function open(place, { job, group, task, query, command, tell, fail }) {
  const id = query.get("allocation") || await newest(job, group, query.get("namespace"));
  const { Terminal } = await withStyles();
  const screen = new Terminal(LOOK);
  place.replaceChildren();
  screen.open(place);
  screen.focus();
  const words = JSON.stringify(command.trim().split(/\s+/));
  const path = at(`/v1/client/allocation/${encodeURIComponent(id)}/exec`, { task, command: words, tty: true });
  const socket = new WebSocket(location.origin.replace("http", "ws") + inRegion(path), protocols());
  connect(screen, socket, place, tell);
  socket.addEventListener("error", () => whyNot(path).then(fail));
  const fitting = new ResizeObserver(() => fit(screen, place));
  fitting.observe(place);
  return () => { fitting.disconnect(); socket.close(); screen.dispose(); };
}

/** Browsers send nothing of ours with a websocket but the protocols that it offers, so the token goes there. */
const protocols = () => token.read() ? ["meshctl", `token.${token.read()}`] : [];

async function withStyles() {
  if (!document.querySelector("link[href$='xterm.css']")) {
    const link = Object.assign(document.createElement("link"), { rel: "stylesheet", href: "/ui/assets/xterm.css" });
    document.head.append(link);
  }
  return import("./xterm.js");
}

async function newest(job, group, namespace) {
  const all = await ask(at(`/v1/job/${encodeURIComponent(job)}/allocations`, { namespace }));
  const running = all.filter((one) => one.ClientStatus === "running" && (!group || one.TaskGroup === group));
  if (!running.length) throw new Error("No running allocation found.");
  return running.sort((one, other) => other.CreateIndex - one.CreateIndex)[0].ID;
}

/** Passes on what is typed, what the program writes, and the size of the window. */
function connect(screen, socket, place, tell) {
  const put = (frame) => socket.readyState === WebSocket.OPEN && socket.send(JSON.stringify(frame));
  screen.onData((text) => put({ stdin: { data: base64(text) } }));
  screen.onBinary((text) => put({ stdin: { data: btoa(text) } }));
  screen.onResize(({ cols, rows }) => put({ tty_size: { width: cols, height: rows } }));
  socket.addEventListener("open", () => {
    fit(screen, place);
    put({ tty_size: { width: screen.cols, height: screen.rows } });
  });
  socket.addEventListener("message", ({ data }) => {
    const { stdout, stderr, exited, result } = JSON.parse(data);
    for (const part of [stdout, stderr]) if (part?.data) screen.write(bytesOf(part.data));
    if (exited) tell(`The command exited with code ${result.exit_code}.`);
  });
  socket.addEventListener("close", ({ code }) => {
    screen.options.disableStdin = true;
    if (code !== 1000 && code !== 1005) tell("Connection closed.");
  });
}

/** As many columns and rows as the window has room for. */
function fit(screen, place) {
  const cells = place.querySelector(".xterm-screen")?.getBoundingClientRect();
  if (!cells?.width) return;
  const [width, height] = [cells.width / screen.cols, cells.height / screen.rows];
  const rows = Math.max(2, Math.floor(place.clientHeight / height));
  // The scroll bar takes some room on the right.
  screen.resize(Math.max(10, Math.floor((place.clientWidth - 15) / width)), rows);
}

/** Browsers do not tell why a websocket was refused, but the same question without one is answered. */
async function whyNot(path) {
  const refusal = await send(path).catch((refusal) => refusal);
  const hint = "Failed to open the terminal. A proxy in front of this server must forward WebSockets.";
  return refusal.status === 400 ? new Error(hint) : refusal;
}
