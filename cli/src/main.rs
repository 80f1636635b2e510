//! The `meshctl` binary: the server, the agent, and every client command, under Nomad's and Consul's names.
//!
//! ```text
//! commands -> daemon (runs servers and agents) -> client (HTTP API) -> output (tables, JSON, templates) -> program
//! ```
//!
//! A module imports only from those to its right.

// First, so that its macros apply to all other modules.
#[macro_use]
mod output;

mod client;
mod commands;
mod daemon;
mod program;

use clap::Parser;
use commands::{Cli, args, help, unsupported};
use program::Program;
use std::process::ExitCode;

fn main() -> ExitCode {
    // Supervisors, task inits, a node's DNS server and its ingress run this same binary. They come first, because some
    // enter namespaces, which must happen before any thread exists.
    let hidden = drivers::hidden_main(std::env::args_os())
        .or_else(|| agent::hidden_main(std::env::args_os().collect::<Vec<_>>()))
        .or_else(help::completion::complete_if_requested);
    if let Some(code) = hidden {
        return code;
    }
    let program = Program::current();
    let words: Vec<String> = std::env::args().skip(1).collect();
    if let Some(code) = daemon::drop_in::run(program, &words) {
        return code;
    }
    exit_quietly_on_broken_pipe();
    if program == Program::Consul {
        return commands::consul::run(&words);
    }
    let arguments = args::normalize(std::env::args());
    if let Some(message) = unsupported::command_error(&arguments) {
        eprintln!("{message}");
        return ExitCode::FAILURE;
    }
    match Cli::try_parse_from(&arguments) {
        Ok(cli) => commands::run(cli).unwrap_or_else(|error| {
            eprintln!("Error: {error:#}");
            ExitCode::FAILURE
        }),
        Err(error) => print_usage(error, &arguments),
    }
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
