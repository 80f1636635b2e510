//! Prints the user's own data without escaping: logs, files and stored values.

use anyhow::{Context, Result};
use std::io::{ErrorKind, IsTerminal, Read, Write, stdout};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyEnd {
    Complete,
    /// The reader of our output, such as `head`, has closed it.
    OutputClosed,
}

pub fn copy(mut from: Box<dyn Read>, mut to: impl Write) -> Result<CopyEnd> {
    let mut buffer = [0; 16 << 10];
    loop {
        let count = from.read(&mut buffer).context("the connection to the node was lost; try again")?;
        if count == 0 {
            return Ok(CopyEnd::Complete);
        }
        match to.write_all(&buffer[..count]).and_then(|()| to.flush()) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(CopyEnd::OutputClosed),
            written => written?,
        }
    }
}

/// Prints a value unchanged, as it may go to a file. Only a terminal gets a line end after it.
pub fn print_raw(value: &[u8]) -> Result<()> {
    let mut out = stdout().lock();
    out.write_all(value)?;
    if out.is_terminal() {
        out.write_all(b"\n")?;
    }
    Ok(out.flush()?)
}
