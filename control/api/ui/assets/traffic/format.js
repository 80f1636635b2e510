// How traffic figures are written, and from when they count as failing.

/** @typedef {import("./types.js").Figures} Figures */
/** @typedef {"ok" | "degraded" | "failing"} Condition */

/** Stands for a figure that was not measured. */
export const NONE = "–";

/** The shares of failed calls from which traffic is marked. `meshctl route` calls the same edges failing. */
const [DEGRADED_FROM, FAILING_FROM] = [0.005, 0.05];

/**
 * @param {Figures | null | undefined} figures
 * @returns {Condition}
 */
export function conditionOf(figures) {
  const ratio = figures?.ErrorRatio ?? 0;
  if (ratio >= FAILING_FROM) return "failing";
  return ratio >= DEGRADED_FROM ? "degraded" : "ok";
}

/**
 * At most three digits. What is above zero never reads as zero.
 * @param {number} value
 */
function digits(value) {
  if (value > 0 && value < 0.01) return "<0.01";
  return String(Number(value.toFixed(value >= 100 ? 0 : value >= 1 ? 1 : 2)));
}

/**
 * Writes a value in the first unit in which it stays below 1,000.
 * @param {number} value
 * @param {number} base
 * @param {string[]} units
 */
function scaled(value, base, units) {
  let power = 0;
  while (power < units.length - 1 && Math.round(value / base ** power) >= 1000) power += 1;
  return digits(value / base ** power) + units[power];
}

/** @param {number} value */
export const amount = (value) => scaled(value, 1000, ["", "k", "M", "G"]);

/** @param {number} value */
export const perSecond = (value) => `${amount(value)}/s`;

/** @param {number} value */
export const size = (value) => scaled(value, 1024, [" B", " KiB", " MiB", " GiB", " TiB"]);

/** @param {number} value */
export const throughput = (value) => `${size(value)}/s`;

/** @param {number} mhz */
export const frequency = (mhz) => scaled(mhz, 1000, [" MHz", " GHz", " THz"]);

/** @param {number | null | undefined} ms */
export const latency = (ms) => typeof ms === "number" ? scaled(ms, 1000, [" ms", " s"]) : NONE;

/**
 * Only all is 100%.
 * @param {number} ratio
 */
export const percent = (ratio) => `${digits(ratio < 1 ? Math.min(ratio * 100, 99.9) : ratio * 100)}%`;

/**
 * How traffic is divided, such as "2 × 45%, 10%".
 * @param {number[]} shares
 */
export function split(shares) {
  /** @type {Map<string, number>} */
  const counts = new Map();
  for (const share of shares.map(percent)) counts.set(share, (counts.get(share) ?? 0) + 1);
  return [...counts].map(([share, count]) => count > 1 ? `${count} × ${share}` : share).join(", ");
}

/** @param {number} seconds */
export function duration(seconds) {
  const whole = Math.round(seconds);
  if (whole < 60) return `${whole} s`;
  return `${Math.floor(whole / 60)} min${whole % 60 ? ` ${whole % 60} s` : ""}`;
}

/**
 * The rate, in the unit that was observed. Among requests, a failed connection is a request that could not be sent. A
 * connection that stays open shows only in its bytes.
 * @param {Figures | null | undefined} figures
 */
export function rate(figures) {
  if (!figures) return NONE;
  const { Rate, RequestRate, Connections, ConnectionsFailed, BytesInRate, BytesOutRate } = figures;
  if (Rate === 0) return BytesInRate + BytesOutRate > 0 ? throughput(BytesInRate + BytesOutRate) : "idle";
  const unit = RequestRate === 0 ? "conn" : Connections <= ConnectionsFailed ? "req" : "calls";
  return `${amount(Rate)} ${unit}/s`;
}

/**
 * What went wrong in the window, by class, without the classes that did not occur.
 * @param {Figures} figures
 * @returns {[string, number][]}
 */
export function errorClasses(figures) {
  /** @type {[string, number][]} */
  const classes = [
    ["Failed connections", figures.ConnectionsFailed], ["5xx responses", figures.Status5xx],
    ["Instance unavailable", figures.Unavailable], ["Timeouts", figures.Timeouts],
    ["4xx responses", figures.Status4xx], ["Resets", figures.Resets], ["Dropped packets", figures.Drops],
  ];
  return classes.filter(([, count]) => count > 0);
}
