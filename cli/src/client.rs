//! The client commands alone, for machines that are no nodes. It has a name of its own, so that building it does not replace
//! `meshctl`.

use std::process::ExitCode;

fn main() -> ExitCode {
    cli_commands::main(env!("MESHCTL_VERSION_SUFFIX"))
}
