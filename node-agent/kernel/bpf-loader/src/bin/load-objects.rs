//! Loads every program of the object files that its arguments name. `cargo xtask kernels` runs it in virtual machines.

use bpf_loader::trial::{self, Options};
use std::process::ExitCode;

/// How much of the verifier's log is printed for a refused program.
const LOG_LINES_MAX: usize = 40;

fn main() -> ExitCode {
    let files: Vec<String> = std::env::args().skip(1).collect();
    if files.is_empty() {
        eprintln!("usage: load-objects FILE...");
        return ExitCode::FAILURE;
    }
    let mut has_passed = true;
    for file in &files {
        has_passed &= loads(file, Options::Off) && loads(file, Options::On);
    }
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn loads(file: &str, options: Options) -> bool {
    let report = match std::fs::read(file) {
        Ok(bytes) => trial::of_object(bytes, options),
        Err(error) => {
            eprintln!("failed to read {file}: {error}");
            return false;
        }
    };
    for failure in &report.failures {
        let log: Vec<&str> = failure.details.lines().collect();
        println!("{}\n{}", log[log.len().saturating_sub(LOG_LINES_MAX)..].join("\n"), failure.summary);
    }
    let state = if options == Options::On { "on" } else { "off" };
    println!("{file}, options {state}: {} loaded, {} refused", report.loaded, report.failures.len());
    report.loaded > 0 && report.failures.is_empty()
}
