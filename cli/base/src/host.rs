//! What commands take from the machine that they run on: its name, its cores and its randomness.

use anyhow::{Context, Result};
use std::io::{self, Read};

pub fn hostname() -> Result<String> {
    let name = nix::unistd::gethostname().context("name: failed to read the host name; set -name")?;
    Ok(name.to_string_lossy().into_owned())
}

/// The async runtime. Its tasks are many, small, and mostly wait: one thread per core, at most four.
pub fn runtime() -> Result<tokio::runtime::Runtime> {
    let threads = std::thread::available_parallelism().map_or(2, usize::from).min(4);
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(threads).enable_all().build().context("failed to start the runtime")
}

/// Bytes from the kernel's random number generator, which are fit for keys.
pub fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes)
}
