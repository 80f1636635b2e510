//! Names what building lacks. Everything in the workspace links statically, this program too, so without this check the
//! first sign of a missing library would be a page of linker errors.

use std::path::Path;
use std::process::{Command, ExitCode};

fn main() -> ExitCode {
    println!("cargo::rerun-if-changed=build.rs");
    // The compiler prints the bare name if it finds no such file.
    let found = Command::new("cc").arg("-print-file-name=libc.a").output();
    if found.is_ok_and(|found| Path::new(String::from_utf8_lossy(&found.stdout).trim()).is_absolute()) {
        return ExitCode::SUCCESS;
    }
    eprintln!(
        "the static C library (libc.a) is missing: install libc6-dev (Debian, Ubuntu) or glibc-static (Fedora, RHEL, \
         Amazon Linux), or use `cargo install`, which links dynamically"
    );
    ExitCode::FAILURE
}
