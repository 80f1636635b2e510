//! `nomad agent` and `consul agent`: a server, an agent or both in one process, configured by those programs' own flags
//! and files.
//!
//! ```text
//! flags -> configuration (native text) -> sharing (which process runs what) -> supervisor -> local_server, local_agent
//! ```

mod configuration;
mod event;
mod flags;
mod local_agent;
mod local_server;
mod setup;
mod sharing;
mod supervisor;
mod version;
mod worker;

use super::pid_file::PidFile;
use super::{logging, umask};
use anyhow::{Result, ensure};
use cli_base::host::runtime;
use cli_base::program::Program;
use configuration::Source;
use std::process::ExitCode;
use supervisor::Supervisor;

/// Runs `agent`, `version` or Consul's `validate`. Returns `None` for all other commands. The arguments begin after the
/// program's name.
pub fn run(program: Program, arguments: &[String]) -> Option<ExitCode> {
    let (command, rest) = arguments.split_first()?;
    let result = match (program, command.as_str()) {
        (Program::Meshctl, _) => return None,
        (_, "agent") => agent(program, rest),
        (_, "version" | "-v" | "-version" | "--version") => version::text(program, rest).map(|text| println!("{text}")),
        (Program::Consul, "validate") => validate(rest),
        _ => return None,
    };
    if let Err(error) = &result {
        eprintln!("==> {error:#}");
    }
    Some(ExitCode::from(u8::from(result.is_err())))
}

fn agent(program: Program, arguments: &[String]) -> Result<()> {
    let flags = flags::parse(program, arguments)?;
    if flags.help {
        println!("{}", flags::help(program));
        return Ok(());
    }
    umask::reset();
    let source = Source::new(program, flags)?;
    let configuration = source.load()?;
    let set_level = logging::init_from_config(&configuration.settings)?;
    configuration.log_warnings();
    let _pid_file = PidFile::create(&configuration.settings)?;
    let runtime = runtime()?;
    let result = runtime.block_on(Supervisor::run(&source, configuration, set_level));
    // Background work may wait for a disk that hangs.
    runtime.shutdown_background();
    result
}

/// `consul validate [-quiet] PATH...`
fn validate(arguments: &[String]) -> Result<()> {
    let (quiet, rest): (Vec<_>, Vec<_>) = arguments.iter().cloned().partition(|word| word == "-quiet");
    let flags = flags::parse_with_paths(Program::Consul, &rest)?;
    ensure!(!flags.paths.is_empty(), "Must specify at least one config file or directory");
    let configuration = Source::new(Program::Consul, flags)?.load()?;
    super::config_files::validate(&configuration.settings)?;
    if quiet.is_empty() {
        configuration.warnings.iter().for_each(|warning| eprintln!("{warning}"));
        println!("Configuration is valid!");
    }
    Ok(())
}
