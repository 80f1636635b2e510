// Reads the colours and text attributes of terminal output (SGR of ECMA-48), and drops all other control sequences.
// A style consists of numbers and fixed words only, so output cannot bring in markup, links or CSS.

/** @typedef {{ color?: string, backgroundColor?: string, fontWeight?: string, fontStyle?: string, opacity?: string,
 *   textDecoration?: string }} Style */
/** @typedef {{ text: string, style: Style }} Run */

// Control sequences, operating system commands, other escapes, and single characters: controls except tab, and those
// that reorder text. Sequences may be incomplete at the end of a stream.
// eslint-disable-next-line no-control-regex -- control characters are what it is about
const CONTROL = /\x1b\[([0-?]*)[ -/]*([@-~]|$)|\x1b\][^\x07\x1b]*|\x1b[ -/]*[0-~]?|[\0-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g;

/** @type {Record<number, Style>} */
const ATTRIBUTES = {
  1: { fontWeight: "bold" },
  2: { opacity: "0.7" },
  3: { fontStyle: "italic" },
  4: { textDecoration: "underline" },
  22: { fontWeight: "", opacity: "" },
  23: { fontStyle: "" },
  24: { textDecoration: "" },
  39: { color: "" },
  49: { backgroundColor: "" },
};

/**
 * The lines of a text, each as runs of one style. What a carriage return would overwrite stays, as a line of its own.
 * @param {string} text
 * @returns {Run[][]}
 */
export function parseAnsi(text) {
  /** @type {Style} */
  let style = {};
  return text.replace(/\r?\n$/, "").split(/\r\n|[\r\n]/).map((line) => {
    const runs = [];
    let start = 0;
    for (const { 0: sequence, 1: parameters, 2: command, index } of line.matchAll(CONTROL)) {
      runs.push({ text: line.slice(start, index), style });
      start = index + sequence.length;
      if (command === "m") style = restyled(style, parameters);
    }
    runs.push({ text: line.slice(start), style });
    return runs.filter((run) => run.text);
  });
}

/**
 * @param {Style} previous
 * @param {string} parameters
 */
function restyled(previous, parameters) {
  let style = { ...previous };
  const codes = parameters.replaceAll(":2::", ":2:").split(/[;:]/, 32).map(Number);
  for (let code = codes.shift(); code !== undefined; code = codes.shift()) {
    if (code === 0) style = {};
    else if (code === 38) style.color = extendedColor(codes);
    else if (code === 48) style.backgroundColor = extendedColor(codes);
    else if (code >= 30 && code <= 37) style.color = paletteColor(code - 30);
    else if (code >= 90 && code <= 97) style.color = paletteColor(code - 90 + 8);
    else if (code >= 40 && code <= 47) style.backgroundColor = paletteColor(code - 40);
    else if (code >= 100 && code <= 107) style.backgroundColor = paletteColor(code - 100 + 8);
    else Object.assign(style, ATTRIBUTES[code]);
  }
  return style;
}

/**
 * Takes `5;INDEX` or `2;RED;GREEN;BLUE` from the codes.
 * @param {number[]} codes
 */
function extendedColor(codes) {
  return codes.shift() === 5 ? paletteColor(codes.shift() ?? 0) : `rgb(${codes.splice(0, 3).join(" ")})`;
}

/**
 * xterm's 256 colours: 16 named ones, a cube of 6 levels, and greys.
 * @param {number} index
 */
function paletteColor(index) {
  if (index < 16) return `var(--ansi-${index})`;
  const cube = [36, 6, 1].map((step) => Math.floor((index - 16) / step) % 6).map((level) => level && 55 + 40 * level);
  return `rgb(${(index < 232 ? cube : Array(3).fill(8 + 10 * (index - 232))).join(" ")})`;
}
