// Bundles the parts of prism-code-editor that the job editor uses, from the versions in package-lock.json.
//
// `cargo xtask ui-lint` runs it, and fails if the files in assets/vendor/ differ. After an update of the package:
//
//   NODE_PATH=target/tools/ui-lint/node_modules node control/api/ui/bundle/editor.cjs --write

const fs = require("node:fs");
const path = require("node:path");
const esbuild = require("esbuild");

const NAME = "prism-code-editor";

const SOURCES = {
  js: `
    export { createEditor } from "${NAME}";
    export { defaultKeymap, editHistory, editorCommands } from "${NAME}/commands";
    export { languages } from "${NAME}/prism";
    import "${NAME}/languages/hcl";`,
  css: `@import "${NAME}/layout.css";`,
};

const modules = path.resolve(process.env.NODE_PATH ?? "node_modules");
const { version } = JSON.parse(fs.readFileSync(path.join(modules, NAME, "package.json"), "utf8"));
const origin = `${NAME} ${version} (MIT), bundled by control/api/ui/bundle/editor.cjs: see licences.txt`;

for (const [loader, contents] of Object.entries(SOURCES)) {
  const { outputFiles: [{ text }] } = esbuild.buildSync({
    stdin: { contents, loader, resolveDir: path.dirname(modules) },
    banner: { js: `// ${origin}`, css: `/* ${origin} */` },
    bundle: true,
    minify: true,
    format: "esm",
    write: false,
  });
  const file = path.join(__dirname, `../assets/vendor/${NAME}.${loader}`);
  if (process.argv.includes("--write")) {
    fs.writeFileSync(file, text);
  } else if (fs.readFileSync(file, "utf8") !== text) {
    console.error(`${file} is not what ${NAME} ${version} gives. The top of ${__filename} says how to update it.`);
    process.exitCode = 1;
  }
}
