//! The supervisor of the tasks that this crate's tests start. A node uses the `meshctl` binary instead.

use std::process::ExitCode;

fn main() -> ExitCode {
    drivers::hidden_main(std::env::args_os()).unwrap_or_else(|| {
        eprintln!("usage: test-supervisor supervise <control dir> (normally started by a test)");
        ExitCode::from(2)
    })
}
