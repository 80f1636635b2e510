//! Questions to the user, and `-yes`, which answers them in advance.

use anyhow::{Context, Result, ensure};
use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

static ASSUMES_YES: AtomicBool = AtomicBool::new(false);

pub fn assume_yes() {
    ASSUMES_YES.store(true, Ordering::Relaxed);
}

pub fn assumes_yes() -> bool {
    ASSUMES_YES.load(Ordering::Relaxed)
}

pub fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// The answer, in lower case.
pub fn ask(question: &str) -> Result<String> {
    write!(std::io::stderr(), "{} ", usertext::escape::multi_line(question))?;
    let mut answer = String::new();
    let length = std::io::stdin().read_line(&mut answer).context("failed to read the answer")?;
    ensure!(length > 0, "no answer on standard input; add -yes to confirm in advance");
    Ok(answer.trim().to_lowercase())
}

/// Only `y` and `yes` confirm.
pub fn confirm(question: &str) -> Result<bool> {
    Ok(assumes_yes() || matches!(ask(&format!("{question} [y/N]"))?.as_str(), "y" | "yes"))
}
