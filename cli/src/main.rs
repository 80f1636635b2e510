//! The `meshctl` binary: the server, the agent, and every client command, under Nomad's and Consul's names.
//!
//! This crate is compiled again for every commit, whose hash it contains. All other code is in `cli-commands`.

use std::process::ExitCode;

fn main() -> ExitCode {
    cli_commands::main(env!("MESHCTL_VERSION_SUFFIX"))
}
