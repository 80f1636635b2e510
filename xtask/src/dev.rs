//! `cargo xtask dev`: builds meshctl, and runs its example with the most privileges that can be had.

use crate::{build, setup};
use anyhow::Result;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

const PROMPT: &str = "sudo password of %p, for the kernel's data path (Ctrl-D to go without it): ";

/// Becomes `meshctl dev`, so that Ctrl-C reaches it alone and the shell waits until it has cleaned up. Without privileges,
/// that command says itself what is off.
pub fn run(arguments: &[String]) -> Result<()> {
    let binary = build::meshctl()?;
    let mut dev = if runs_as_root(&binary) { setup::as_root(&binary) } else { Command::new(&binary) };
    let error = dev.args(["dev", "-example"]).args(arguments).exec();
    Err(anyhow::Error::new(error).context(format!("failed to start {}", binary.display())))
}

/// On a terminal, sudo may ask for a password, which it then remembers. It writes its prompt to the terminal itself.
fn runs_as_root(binary: &Path) -> bool {
    let mut version = setup::as_root(binary);
    version.arg("version").env("SUDO_PROMPT", PROMPT).stdout(Stdio::null()).stderr(Stdio::null());
    version.status().is_ok_and(|status| status.success())
}
