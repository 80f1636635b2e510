//! `cargo xtask ui-lint`: type-checks, lints and unit-tests the JavaScript of the web interface, and checks that
//! the vendored editor is what its package gives.
//!
//! The tools are pinned in control/api/ui/package-lock.json and installed into target/tools. Building meshctl needs none
//! of them.

use crate::build::{self, root};
use crate::setup;
use anyhow::Result;
use std::process::Command;

pub fn run() -> Result<()> {
    let ui = root().join("control/api/ui");
    let modules = setup::npm::install(&ui, "ui-lint", "TypeScript and ESLint")?;
    let tool = |name: &str| {
        let mut command = Command::new(modules.join(".bin").join(name));
        command.current_dir(&ui).env("NODE_PATH", &modules);
        command
    };
    build::run(tool("tsc").args(["--project", ".", "--checkJs", "--typeRoots"]).arg(modules.join("@types")))?;
    build::run(tool("eslint").args(["--max-warnings", "0", "."]))?;
    build::run(Command::new("node").args(["--test", "--test-reporter=dot"]).current_dir(&ui))?;
    build::run(Command::new("node").arg("bundle/editor.cjs").current_dir(&ui).env("NODE_PATH", &modules))?;
    println!("ui-lint: ok");
    Ok(())
}
