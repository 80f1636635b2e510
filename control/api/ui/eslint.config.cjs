// Run by `cargo xtask ui-lint`. It is CommonJS, because only `require` finds the packages in target/ through NODE_PATH.

const js = require("@eslint/js");
const globals = require("globals");

module.exports = [
  // The same files as in tsconfig.json are left out.
  { ignores: ["assets/*.js", "assets/vendor/"] },
  js.configs.recommended,
  { files: ["assets/**"], languageOptions: { globals: globals.browser } },
  { files: ["tests/**", "**/*.cjs"], languageOptions: { globals: globals.node } },
  {
    linterOptions: { reportUnusedDisableDirectives: "error" },
    rules: {
      "eqeqeq": ["error", "always", { null: "ignore" }],
      "max-len": ["error", { code: 120, ignoreRegExpLiterals: true }],
      "no-eval": "error",
      "no-implied-eval": "error",
      "no-new-func": "error",
      "no-var": "error",
      "prefer-const": "error",
      "no-restricted-syntax": ["error", {
        selector: ":matches(Identifier[name=/^(innerHTML|outerHTML|insertAdjacentHTML|dangerouslySetInnerHTML)$/], "
          + "TemplateElement[value.raw=/innerHTML/i])",
        message: "Users' text must stay text: build elements with `html` or set `textContent`.",
      }],
    },
  },
];
