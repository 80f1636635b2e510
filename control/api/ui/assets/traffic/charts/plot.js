// One chart, drawn by uPlot, with a legend that has the newest values or those under the pointer.

import { html, useEffect, useLayoutEffect, useRef, useState } from "../../preact.js";
import uPlot from "../../vendor/uplot.js";
import { NONE } from "../format.js";
import { describeMarksAt, groupMarks } from "./marks.js";
import { isolated, newest } from "./panels.js";

/** @typedef {import("./panels.js").Panel} Panel */
/** @typedef {import("./marks.js").Mark} Mark */

const HEIGHT = 150;
const FONT_SIZE = 11;
const MARK_SIZE = 7;

const TIME_STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720].map((minutes) => 60 * minutes);

/** Steps of an axis in bytes, so that its labels are round in KiB and MiB. */
const POWERS_OF_TWO = Array.from({ length: 50 }, (_, power) => 2 ** power);

/** @param {string} name */
const token = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();

/** @param {number} time @param {boolean} hasSeconds */
export const clock = (time, hasSeconds) => new Date(time * 1000).toLocaleTimeString([], {
  hour: "2-digit", minute: "2-digit", second: hasSeconds ? "2-digit" : undefined, hourCycle: "h23",
});

/** @param {{ panel: Panel, times: number[], marks: Mark[] }} props */
export function Plot({ panel, times, marks }) {
  const place = useRef(/** @type {HTMLElement | null} */ (null));
  const plot = useRef(/** @type {uPlot | null} */ (null));
  const currentMarks = useRef(marks);
  currentMarks.current = marks;
  const [pointed, point] = useState(/** @type {number | null} */ (null));
  const [deployed, nameDeployed] = useState("");
  const theme = useTheme();
  /** @type {uPlot.AlignedData} */
  const data = [times, ...panel.lines.map(({ values }) => values)];
  useLayoutEffect(() => {
    const element = /** @type {HTMLElement} */ (place.current);
    /** @param {uPlot} chart */
    const onCursor = (chart) => {
      point(chart.cursor.idx ?? null);
      nameDeployed(describeMarksAt(groupsIn(chart, currentMarks.current), chart.cursor.left ?? -Infinity));
    };
    const hooks = {
      setCursor: [onCursor],
      draw: [(/** @type {uPlot} */ chart) => drawMarks(chart, currentMarks.current)],
    };
    const chart = new uPlot({ ...optionsOf(panel), width: element.clientWidth, hooks }, data, element);
    const resized = new ResizeObserver(() => chart.setSize({ width: element.clientWidth, height: HEIGHT }));
    resized.observe(element);
    plot.current = chart;
    return () => {
      resized.disconnect();
      chart.destroy();
    };
  }, [panel.lines.map(({ label }) => label).join(), theme]);
  useLayoutEffect(() => plot.current?.setData(data), [panel]);
  const shown = pointed ?? newest(panel.lines);
  const pointedTime = pointed === null ? undefined : times[pointed];
  return html`
    <figure class="card plot" data-chart=${panel.title}>
      <figcaption>
        <h3>${panel.title}</h3>
        ${pointedTime && deployed && html`<span class="deployed" title=${deployed}>▾ ${deployed}</span>`}
        ${pointedTime && html`<span class="quiet">${clock(pointedTime, true)}</span>`}
      </figcaption>
      <div ref=${place} class="plot-canvas" role="img" aria-label=${describe(panel)}></div>
      <ul class="legend">
        ${panel.lines.map(({ label, color, values }) => html`
          <li>
            <span class="swatch" style=${{ color: `var(${color})` }}></span>
            ${label} <b>${typeof values[shown] === "number" ? panel.format(values[shown]) : NONE}</b>
          </li>`)}
      </ul>
    </figure>`;
}

/** A canvas does not follow the style sheet, so it is drawn again when the theme changes. */
function useTheme() {
  const read = () => document.documentElement.dataset.theme;
  const [theme, set] = useState(read());
  useEffect(() => {
    const changed = () => set(read());
    addEventListener("meshctl-theme", changed);
    return () => removeEventListener("meshctl-theme", changed);
  }, []);
  return theme;
}

/** @param {Panel} panel */
function describe({ title, lines, format }) {
  const peaks = lines.map(({ label, values }) => `${label} up to ${format(Math.max(...values.map(Number)))}`);
  return `${title} over time: ${peaks.join(", ")}`;
}

/**
 * @param {Panel} panel
 * @returns {Omit<uPlot.Options, "width">}
 */
function optionsOf({ lines, format, isBinary }) {
  const axis = { stroke: token("--quiet"), font: `${FONT_SIZE}px ${token("--font")}`, ticks: { show: false } };
  return {
    height: HEIGHT,
    padding: [16, 16, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false }, sync: { key: "page" }, points: { size: 6 } },
    scales: { y: { range: (_chart, _min, max) => [0, max > 0 ? max * 1.1 : 1] } },
    axes: [
      {
        ...axis, size: 24, space: 56, incrs: TIME_STEPS, grid: { show: false },
        values: (_chart, ticks) => ticks.map((time) => clock(time, false)),
      },
      {
        ...axis, size: 64, gap: 4, space: 24, grid: { stroke: token("--edge"), width: 1 },
        ...isBinary && { incrs: POWERS_OF_TWO },
        values: (_chart, ticks) => ticks.map((value) => value === 0 ? "0" : format(value)),
      },
    ],
    series: [{}, ...lines.map(({ color }, position) => ({
      stroke: token(color),
      fill: position === 0 ? `${token(color)}1f` : undefined,
      width: 1.5,
      points: {
        show: false, size: 4, fill: token(color),
        filter: (/** @type {uPlot} */ chart, /** @type {number} */ line) => isolated(chart.data[line] ?? []),
      },
    }))],
  };
}

/**
 * A deployment of the open step is later than the chart's last point, and is marked at that point.
 * @param {uPlot} chart
 * @param {Mark[]} marks
 */
const groupsIn = (chart, marks) =>
  groupMarks(marks, (time) => Math.min(chart.valToPos(time, "x"), chart.bbox.width / uPlot.pxRatio));

/**
 * Draws a triangle above the chart for each group of deployments, with a faint line below it.
 * @param {uPlot} chart
 * @param {Mark[]} marks
 */
function drawMarks(chart, marks) {
  const { ctx, bbox } = chart;
  const ratio = uPlot.pxRatio;
  const size = MARK_SIZE * ratio;
  ctx.save();
  for (const group of groupsIn(chart, marks)) {
    const x = Math.round(bbox.left + group.x * ratio);
    ctx.fillStyle = token(group.marks.some(({ isFailed }) => isFailed) ? "--bad" : "--quiet");
    ctx.globalAlpha = 0.3;
    ctx.fillRect(x, bbox.top, ratio, bbox.height);
    ctx.globalAlpha = 1;
    ctx.beginPath();
    ctx.moveTo(x + ratio / 2, bbox.top);
    ctx.lineTo(x + ratio / 2 - size / 2, bbox.top - size);
    ctx.lineTo(x + ratio / 2 + size / 2, bbox.top - size);
    ctx.fill();
  }
  ctx.restore();
}
