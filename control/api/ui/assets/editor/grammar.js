// What the editor colours in job files, as a grammar of Prism. It also fits those in JSON. Earlier rules go first, and
// one with the flag `g` takes back what earlier ones have found within its match, such as `#` in a string.

export const JOB_GRAMMAR = {
  comment: /(?:#|\/\/).*|\/\*[^]*?(?:\*\/|$)/g,
  heredoc: /<<-?(\w+)\n[^]*?^[ \t]*\1$/gm,
  string: {
    // Each character matches in one way only, so a string that is not closed yet costs no backtracking.
    pattern: /"(?:\\.|\$\{[^{}\n]*\}|(?!\$\{[^{}\n]*\})[^\\"\n])*"/g,
    inside: { interpolation: /\$\{[^{}]*\}/ },
  },
  block: { pattern: /(^[ \t]*)[\w-]+(?=[ \t]*(?:\{|$))/m, lookbehind: true },
  attribute: /\b[\w-]+(?=[ \t]*=(?![=>]))/,
  literal: /\b(?:true|false|null|\d+(?:\.\d+)?)\b/,
};
