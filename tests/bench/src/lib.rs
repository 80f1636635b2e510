//! What all benchmarks share: how they start a node and measure, how a result is judged, and how it is printed and stored.
//!
//! ```text
//!   alternate ──> Sample ──> Series (one contender) ──> Row (ours, baselines, target) ──> Report
//! ```
//!
//! CONTRIBUTING.md describes the method and the JSON file.

mod measure;
pub mod node;
mod parts;
mod report;
mod row;
mod series;
#[cfg(test)]
mod tests;

pub use measure::{ROUNDS, alternate, cpu_time, on_core, pin_thread};
pub use parts::Parts;
pub use report::{CONTINUE_ENV, Report};
pub use row::{Row, TIE};
pub use series::{Sample, Series, median, quantile};

use std::io;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("unknown part `{part}`: expected one of {known}")]
    UnknownPart { part: String, known: String },
    #[error("failed to read the CPU time of process {pid}; check whether it has exited")]
    CpuTime { pid: u32, source: io::Error },
    #[error("failed to pin the thread to core {core}; run on a machine that has this core")]
    Pin { core: usize, source: io::Error },
    #[error("failed to read the results in {path}; run the benchmark again")]
    Read { path: PathBuf, source: io::Error },
    #[error("failed to write the results to {path}")]
    Write { path: PathBuf, source: io::Error },
}
