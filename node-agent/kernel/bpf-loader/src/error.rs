//! Errors of programs and maps.

use std::{io, path::PathBuf};

use aya::{EbpfError, maps::MapError, pin::PinError, programs::ProgramError};

use crate::datapath::config::PreflightError;

#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    #[error(transparent)]
    Preflight(#[from] PreflightError),
    #[error(transparent)]
    Interface(#[from] crate::netdev::InterfaceError),
    #[error("failed to load the eBPF object (if its sources have changed, rebuild it with `cargo xtask ebpf`)")]
    Object(#[source] Box<EbpfError>),
    #[error("{what} `{name}` not found in the eBPF object: rebuild it with `cargo xtask ebpf`")]
    Missing { what: &'static str, name: &'static str },
    #[error("failed to load eBPF program `{name}`")]
    Load {
        name: &'static str,
        #[source]
        source: Box<ProgramError>,
    },
    #[error("failed to attach `{name}` to {to} (check for another program there with `{}`)", list_command(.name))]
    Attach {
        name: &'static str,
        to: String,
        #[source]
        source: Box<ProgramError>,
    },
    #[error("failed to pin the link of `{0}`: this kernel does not support BPF links for it")]
    NoLink(&'static str),
    #[error("failed to pin {path} (check that the bpffs is writable)")]
    Pin {
        path: PathBuf,
        #[source]
        source: PinError,
    },
    #[error("failed to access {path} (check the bpffs, or remove the node's pins with `detach`)")]
    Path {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("failed to replace the program of link {path}")]
    Replace {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("failed to access map `{map}`")]
    Map {
        map: &'static str,
        #[source]
        source: Box<MapError>,
    },
    #[error("failed to read map `{map}`")]
    Read {
        map: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("failed to mmap map `{map}`")]
    Mmap {
        map: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("entries {first}..{end} are out of range for map `{map}`, which has {len}")]
    OutOfRange { map: &'static str, first: u64, end: u64, len: u32 },
    #[error(
        "failed to insert into map `{map}`: both of the key's buckets are full; remove services, or change an address"
    )]
    BucketsFull { map: &'static str },
    #[error("interface with index {0} not found")]
    NoInterface(u32),
    #[error("failed to run the program on the test frame (BPF_PROG_TEST_RUN)")]
    Trace(#[source] Box<ProgramError>),
}

/// The command that lists what is attached where this program belongs.
fn list_command(program: &str) -> &'static str {
    match program {
        abi::programs::SOCKET_STATS => "bpftool cgroup tree",
        hook if abi::programs::SOCKET_HOOKS.contains(&hook) => "bpftool cgroup tree",
        abi::programs::INTENTIONS_HOOK => "bpftool link",
        _ => "bpftool net",
    }
}

impl From<EbpfError> for KernelError {
    fn from(error: EbpfError) -> Self {
        Self::Object(Box::new(error))
    }
}

pub(crate) fn on_map(map: &'static str) -> impl Fn(MapError) -> KernelError {
    move |source| KernelError::Map { map, source: Box::new(source) }
}

pub(crate) fn load(name: &'static str, source: ProgramError) -> KernelError {
    KernelError::Load { name, source: Box::new(source) }
}

pub(crate) fn attach(name: &'static str, to: &str, source: ProgramError) -> KernelError {
    KernelError::Attach { name, to: to.to_owned(), source: Box::new(source) }
}
