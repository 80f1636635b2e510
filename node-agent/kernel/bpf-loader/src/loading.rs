//! The one place where objects and programs are loaded into the kernel. It remembers what the kernel has refused.
//!
//! Most callers go on without their program, and they run on several threads. Keeping the record here means that none of
//! them has to carry its failure to `meshctl route` and `meshctl doctor`.
#![expect(clippy::disallowed_methods, reason = "clippy.toml sends all loads here")]

pub(crate) mod constants;
pub mod trial;

use std::{collections::BTreeMap, path::PathBuf};

use aya::{
    Ebpf, EbpfLoader,
    maps::MapInfo,
    programs::{Program, ProgramError},
};
use parking_lot::Mutex;
use usertext::one_line;

use crate::{KernelError, error};

/// A message for each program or object whose latest load has failed, by its name.
static FAILURES: Mutex<BTreeMap<&'static str, String>> = Mutex::new(BTreeMap::new());

/// The statistics with which the verifier ends its log, after its verdict.
const LOG_TRAILERS: [&str; 4] = ["processed ", "subprog ", "verification time ", "stack depth "];

/// What this process has failed to load, and has not loaded since. One line for each.
pub fn load_failures() -> Vec<String> {
    let failures = FAILURES.lock();
    failures.values().map(|failure| format!("{failure}; please report this with the output of `uname -r`")).collect()
}

/// Makes the object use the map that is pinned at `path`, or pin a new one there. A pinned map keeps its size, which may
/// come from other settings or another number of CPUs, so call this after setting sizes.
pub(crate) fn pin_map<'a>(loader: &mut EbpfLoader<'a>, name: &'a str, path: PathBuf) {
    if let Ok(pinned) = MapInfo::from_pin(&path) {
        loader.map_max_entries(name, pinned.max_entries());
    }
    loader.map_pin_path(name, path);
}

/// Creates the maps of an object. Its programs are not loaded yet.
pub(crate) fn object(name: &'static str, loader: &mut EbpfLoader<'_>, bytes: &[u8]) -> Result<Ebpf, KernelError> {
    let result = loader.load(bytes);
    record(
        name,
        result.as_ref().err().map(|error| format!("failed to load eBPF object `{name}`: {}", one_line(error))),
    );
    Ok(result?)
}

/// Loads a program of an object, unless it is loaded, and returns it as its own type.
pub(crate) fn program<'a, P>(object: &'a mut Ebpf, name: &'static str) -> Result<P, KernelError>
where
    P: TryFrom<&'a mut Program, Error = ProgramError>,
{
    let program = object.program_mut(name).ok_or(KernelError::Missing { what: "program", name })?;
    ensure_loaded(program, name)?;
    P::try_from(program).map_err(|source| error::load(name, source))
}

pub(crate) fn ensure_loaded(program: &mut Program, name: &'static str) -> Result<(), KernelError> {
    if program.fd().is_ok() {
        return Ok(());
    }
    let result = load(program);
    record(name, result.as_ref().err().map(|error| describe(name, error)));
    result.map_err(|source| error::load(name, source))
}

fn record(name: &'static str, failure: Option<String>) {
    let mut failures = FAILURES.lock();
    match failure {
        Some(failure) => failures.insert(name, failure),
        None => failures.remove(name),
    };
}

fn load(program: &mut Program) -> Result<(), ProgramError> {
    match program {
        Program::Xdp(program) => program.load(),
        Program::SchedClassifier(program) => program.load(),
        Program::CgroupSockAddr(program) => program.load(),
        Program::CgroupSkb(program) => program.load(),
        Program::SockOps(program) => program.load(),
        Program::SkLookup(program) => program.load(),
        Program::SocketFilter(program) => program.load(),
        _ => Err(ProgramError::UnexpectedProgramType),
    }
}

/// One line. The verifier's whole log can have megabytes.
fn describe(name: &str, error: &ProgramError) -> String {
    let cause = match error {
        ProgramError::LoadError { io_error, verifier_log } => match verdict(&verifier_log.to_string()) {
            Some(verdict) => format!("{io_error}; the verifier says: {verdict}"),
            None => io_error.to_string(),
        },
        other => one_line(other),
    };
    format!("failed to load eBPF program `{name}`: {cause}")
}

fn verdict(log: &str) -> Option<&str> {
    log.lines().rfind(|line| !line.is_empty() && !LOG_TRAILERS.iter().any(|trailer| line.starts_with(trailer)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verdict_is_the_last_line_before_the_statistics() {
        let log =
            "9: (85) call 26\nR4 invalid zero-sized read\nverification time 9 usec\nstack depth 8\nprocessed 9 insns\n";
        assert_eq!(verdict(log), Some("R4 invalid zero-sized read"));
        assert_eq!(verdict("processed 9 insns\n"), None);
    }

    #[test]
    #[ignore = "needs ebpf"]
    fn a_failure_is_listed_until_a_later_load_succeeds() {
        let is_listed = || load_failures().iter().any(|failure| failure.contains("object `sample`"));
        object("sample", &mut EbpfLoader::new(), &[]).unwrap_err();
        assert!(is_listed());
        object("sample", &mut EbpfLoader::new(), &crate::syn_filter::OBJECT.0).unwrap();
        assert!(!is_listed());
    }
}
