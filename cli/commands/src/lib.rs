//! The whole command line: the tree of commands under the names `meshctl`, `nomad` and `consul`, its help, and the
//! dispatch to the crates that implement the commands.
//!
//! ```text
//! meshctl -> cli-commands -+-> cli-daemon (needs server, http-api and agent) -+-> cli-base
//!                          +-> cli-cluster -> cli-workloads ------------------+
//!                          +-> cli-consul -> cli-services, cli-access --------+
//! ```
//!
//! The client commands depend on neither the server nor the agent, so they compile beside them. Without the feature
//! `daemons`, they are all there is.

// Replaces `println!` and `eprintln!` by versions that escape control characters.
#[macro_use]
extern crate cli_base;

mod args;
#[cfg(feature = "daemons")]
mod compat;
#[cfg(feature = "daemons")]
mod consul;
#[cfg(test)]
mod docs_tests;
mod groups;
mod help;
mod tree;
mod unsupported;

use clap::Parser;
use std::process::ExitCode;
use std::sync::OnceLock;
use tree::Cli;

/// The commit in parentheses, or nothing. It is passed in at run time, so that a new commit recompiles only the binary.
static VERSION_SUFFIX: OnceLock<&str> = OnceLock::new();

/// Runs the command that the process's arguments name.
pub fn main(version_suffix: &'static str) -> ExitCode {
    VERSION_SUFFIX.get_or_init(|| version_suffix);

    #[cfg(feature = "daemons")]
    if let Some(code) = run_daemon() {
        return code;
    }
    #[cfg(not(feature = "daemons"))]
    if let Some(code) = help::completion::complete_if_requested() {
        return code;
    }
    exit_quietly_on_broken_pipe();
    #[cfg(feature = "daemons")]
    if cli_base::program::Program::current() == cli_base::program::Program::Consul {
        return consul::run(&std::env::args().skip(1).collect::<Vec<_>>());
    }
    let arguments = args::normalize(std::env::args());
    if let Some(message) = unsupported::command_error(&arguments) {
        eprintln!("{message}");
        return ExitCode::FAILURE;
    }
    match Cli::try_parse_from(&arguments) {
        Ok(cli) => tree::run(cli).unwrap_or_else(|error| {
            eprintln!("Error: {error:#}");
            ExitCode::FAILURE
        }),
        Err(error) => print_usage(error, &arguments),
    }
}

/// Supervisors, task inits, a node's DNS server and its ingress run this same binary. They come first, because some enter
/// namespaces, which must happen before any thread exists.
#[cfg(feature = "daemons")]
fn run_daemon() -> Option<ExitCode> {
    drivers::hidden_main(std::env::args_os())
        .or_else(|| agent::hidden_main(std::env::args_os().collect::<Vec<_>>()))
        .or_else(help::completion::complete_if_requested)
        .or_else(|| {
            let words: Vec<String> = std::env::args().skip(1).collect();
            cli_daemon::drop_in::run(cli_base::program::Program::current(), &words)
        })
}

/// The version, followed by the commit if the build knew it.
fn version() -> String {
    format!("{}{}", model::VERSION, VERSION_SUFFIX.get().copied().unwrap_or_default())
}

/// Prints a usage error, the help or the version.
fn print_usage(error: clap::Error, arguments: &[String]) -> ExitCode {
    let error = args::redact_secrets(help::with_grouped_help(error, arguments));
    match unsupported::flag_error(&error, arguments) {
        Some(message) => eprintln!("{message}"),
        None => drop(error.print()),
    }
    if !error.use_stderr() {
        return ExitCode::SUCCESS;
    }
    // Usage errors must not look like results: `job run` has exit code 2 for one, and `job plan` has 1.
    let is_plan = args::positionals(arguments).take(2).eq(["job", "plan"]);
    ExitCode::from(if is_plan { 255 } else { 1 })
}

/// Exits quietly when the output is closed, as in `meshctl node status | head`.
fn exit_quietly_on_broken_pipe() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let text = panic.payload().downcast_ref::<String>().map_or("", String::as_str);
        if text.starts_with("failed printing to stdout") && text.contains("Broken pipe") {
            std::process::exit(0);
        }
        default_hook(panic);
    }));
}
