//! The ingress process that this crate's tests start. A node uses the `meshctl` binary instead.

use std::process::ExitCode;

fn main() -> ExitCode {
    ingress::DAEMON.hidden_main(std::env::args_os()).unwrap_or_else(|| {
        eprintln!("usage: test-ingress ingress <directory> <node> <settings> (normally started by a test)");
        ExitCode::from(2)
    })
}
