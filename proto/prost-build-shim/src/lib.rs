//! The three calls of prost-build 0.11 that raft-proto's build script makes, without the `protoc` program that the
//! original runs. With it, `cargo install` needs nothing but Rust and a C compiler.

use std::io;
use std::path::{Path, PathBuf};

#[derive(Default)]
pub struct Config(prost_codegen::Config);

impl Config {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn out_dir(&mut self, path: impl Into<PathBuf>) -> &mut Self {
        self.0.out_dir(path);
        self
    }

    pub fn compile_protos(&mut self, files: &[impl AsRef<Path>], includes: &[impl AsRef<Path>]) -> io::Result<()> {
        self.0.compile_fds(protox::compile(files, includes).map_err(io::Error::other)?)
    }
}
