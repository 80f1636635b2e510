//! Runs a program inside a task until it exits: scripts of checks and of templates.

use drivers::{ExecOutput, ExecRequest, HandleError, SpecError, TaskHandle, TaskSpec};
use model::interpolation::interpolate;
use std::collections::BTreeMap;

/// Maximum size of the returned output. The end is kept, because it is more informative than the
/// beginning.
const OUTPUT_BYTES_MAX: usize = 4096;

#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    #[error(transparent)]
    Spec(#[from] SpecError),
    #[error(transparent)]
    Supervisor(#[from] HandleError),
    #[error("the task no longer exists")]
    TaskGone,
    #[error("the task's supervisor closed the connection")]
    Disconnected,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExecResult {
    /// Exit code by shell convention: 128 plus the signal's number for a signal, 127 if the command does
    /// not exist.
    pub code: i32,
    /// The last part of the output.
    pub output: String,
}

/// Runs a program in the task, with references to the task's environment in `argv` replaced. Dropping
/// the future ends the program.
pub async fn run(task: &TaskHandle, argv: impl IntoIterator<Item = &String>) -> Result<ExecResult, ExecError> {
    let spec = task.spec()?.ok_or(ExecError::TaskGone)?;
    run_verbatim(task, interpolated(&spec, argv)).await
}

pub fn interpolated<'a>(spec: &TaskSpec, words: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    words.into_iter().map(|word| interpolate(word, &spec.env, &BTreeMap::new())).collect()
}

/// As [`run`], but replaces nothing.
pub async fn run_verbatim(task: &TaskHandle, argv: Vec<String>) -> Result<ExecResult, ExecError> {
    let request = ExecRequest { argv, ..ExecRequest::default() };
    // The input stays open: a closed one would mean that the client is gone.
    let (_input, mut output) = task.exec(&request).await?.split();
    let mut printed = Vec::new();
    loop {
        match output.next().await {
            Some(ExecOutput::Stdout(bytes) | ExecOutput::Stderr(bytes)) => append_keeping_tail(&mut printed, &bytes),
            Some(ExecOutput::Exited(code)) => {
                return Ok(ExecResult { code, output: String::from_utf8_lossy(&printed).trim().to_owned() });
            }
            None => return Err(ExecError::Disconnected),
        }
    }
}

fn append_keeping_tail(buffer: &mut Vec<u8>, more: &[u8]) {
    buffer.extend_from_slice(more);
    buffer.drain(..buffer.len().saturating_sub(OUTPUT_BYTES_MAX));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_truncated_to_its_tail() {
        let mut buffer = Vec::new();
        append_keeping_tail(&mut buffer, b"first ");
        append_keeping_tail(&mut buffer, &[b'x'; OUTPUT_BYTES_MAX - 2]);
        assert_eq!((buffer.len(), &buffer[..3]), (OUTPUT_BYTES_MAX, &b"t x"[..]));
    }
}
