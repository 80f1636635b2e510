// Line icons on a grid of 16 by 16. They are decoration: a text or label beside them carries the meaning.

import { html } from "../preact.js";

/** @type {(x: number, y: number, r: number) => string} */
const circle = (x, y, r) => `M${x - r} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;

const PATHS = {
  alert: "M8 2 14.5 13.5H1.5ZM8 6.5v3M8 11.5v.1",
  allocation: "M2.5 2.5h4v4h-4ZM9.5 2.5h4v4h-4ZM2.5 9.5h4v4h-4ZM9.5 9.5h4v4h-4Z",
  check: `${circle(8, 8, 6)}M5.5 8.2l1.8 1.8 3.2-3.8`,
  close: "M3.5 3.5l9 9M12.5 3.5l-9 9",
  evaluation: "M2 4l1.3 1.3L5.5 3M8 4.2h6M2 11l1.3 1.3L5.5 10M8 11.2h6",
  folder: "M2 3.5h4l1.5 2H14v7H2Z",
  info: `${circle(8, 8, 6)}M8 7.5V11M8 5v.1`,
  intention: "M2 5h11M10.5 2.5 13 5l-2.5 2.5M14 11H3M5.5 8.5 3 11l2.5 2.5",
  job: "M8 1.8 13.8 5v6L8 14.2 2.2 11V5ZM2.2 5 8 8.2 13.8 5M8 8.2v6",
  live: `${circle(8, 8, 1.3)}M5 5a4.2 4.2 0 0 0 0 6M11 5a4.2 4.2 0 0 1 0 6M3 3a7 7 0 0 0 0 10M13 3a7 7 0 0 1 0 10`,
  lock: "M3.5 7h9v6.5h-9ZM5.5 7V5a2.5 2.5 0 0 1 5 0v2",
  map: `${circle(3.5, 8, 1.8)}${circle(12.5, 3.5, 1.8)}${circle(12.5, 12.5, 1.8)}M5.2 7.2l5.6-2.9M5.2 8.8l5.6 2.9`,
  menu: "M2.5 4h11M2.5 8h11M2.5 12h11",
  namespace: "M8 2 14 5.2 8 8.4 2 5.2ZM2 8.2l6 3.2 6-3.2M2 11l6 3.2 6-3.2",
  node: "M2 2.5h12v4.5H2ZM2 9h12v4.5H2ZM4.5 4.75h.1M4.5 11.25h.1",
  overview: "M1.5 8.5h3L6.5 3l3 10 2-4.5h3",
  policy: "M8 1.8 13.2 3.8v4c0 3-2.2 5.2-5.2 6.4C5 13 2.8 10.8 2.8 7.8v-4Z",
  route: "M1.5 8H5c3 0 3-4 6-4h3M5 8c3 0 3 4 6 4h3M12.2 2.2 14 4l-1.8 1.8M12.2 10.2 14 12l-1.8 1.8",
  search: `${circle(7, 7, 4.5)}M10.5 10.5 14 14`,
  server: `${circle(8, 3.6, 1.8)}${circle(3.4, 12, 1.8)}${circle(12.6, 12, 1.8)}M7 5.3l-2.7 5M9 5.3l2.7 5M5.3 12h5.4`,
  service: `${circle(8, 8, 6)}M2 8h12M8 2c-3 3.5-3 8.5 0 12M8 2c3 3.5 3 8.5 0 12`,
  theme: "M13.5 9.5A6 6 0 1 1 6.5 2.5a5 5 0 0 0 7 7Z",
  token: `${circle(5, 11, 2.8)}M7 9l6.5-6.5M11.2 4.8l2 2`,
  topology: "M2 2.5h12v11H2ZM7 2.5v11M7 8h7M2 10h5",
  user: `${circle(8, 5.2, 2.7)}M2.8 14c.5-2.6 2.5-3.8 5.2-3.8s4.7 1.2 5.2 3.8`,
  variable: "M6 2.5c-3.5 0-.5 5.5-4 5.5 3.5 0 .5 5.5 4 5.5M10 2.5c3.5 0 .5 5.5 4 5.5-3.5 0-.5 5.5-4 5.5",
  volume: "M2.5 4c0-2.7 11-2.7 11 0s-11 2.7-11 0v8c0 2.7 11 2.7 11 0V4M2.5 8c0 2.7 11 2.7 11 0",
};

/** @typedef {keyof typeof PATHS} IconName */

/** @param {{ name: IconName }} props */
export const Icon = ({ name }) => html`
  <svg class="icon" viewBox="0 0 16 16" aria-hidden="true"><path d=${PATHS[name]} /></svg>`;
