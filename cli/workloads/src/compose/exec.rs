//! `meshctl compose exec` and `run`: a command in a service's container, or in a new one like it.

use super::one_off;
use super::progress::{is_wanted, tasks};
use super::record::{Deployed, is_live};
use super::source::Source;
use super::up::{self, WAIT_SECONDS};
use crate::alloc::exec::{Streams, has_terminal};
use anyhow::{Context, Result, ensure};
use clap::Args;
use cli_base::client::{Endpoint, env_var, with_query};
use compose::OneOff;
use nomad_api::AllocationListStub;
use std::collections::BTreeMap;
use std::io::{Write, stderr, stdout};
use std::process::ExitCode;
use std::time::Duration;

/// The flags that both commands have.
#[derive(Args)]
struct Process {
    /// Set a variable; without a value, to that of this shell; repeatable
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Run as this user
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Run in this directory
    #[arg(short, long, value_name = "DIRECTORY")]
    workdir: Option<String>,
    /// Use pipes even at a terminal
    #[arg(short = 'T', long = "no-TTY", alias = "no-tty")]
    no_tty: bool,
    /// Pass standard input to the command [default: true]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true",
          value_parser = usertext::scalar::go_bool, value_name = "BOOL")]
    interactive: Option<bool>,
    /// Always the case at a terminal, for compatibility with Docker
    #[arg(short, short_alias = 'i', long, action = clap::ArgAction::Count, hide = true)]
    tty: u8,
}

#[derive(Args)]
pub(super) struct ExecOptions {
    #[command(flatten)]
    process: Process,
    /// Which of the service's instances, from 1 [default: the first that runs]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(1..))]
    index: Option<u16>,
    /// The service, and then the command with its arguments
    #[arg(trailing_var_arg = true, num_args = 2.., required = true, value_names = ["SERVICE", "COMMAND"])]
    words: Vec<String>,
}

#[derive(Args)]
pub(super) struct RunOptions {
    #[command(flatten)]
    process: Process,
    /// Replace the entry point, and the command with it
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Print the name of its job, and leave it running
    #[arg(short, long)]
    detach: bool,
    /// Do not start the services that it depends on
    #[arg(long)]
    no_deps: bool,
    /// Use the images that were pushed last
    #[arg(long)]
    no_build: bool,
    /// Build the images again, and update the services that it depends on with them
    #[arg(long, conflicts_with = "no_build")]
    build: bool,
    /// Always the case, for compatibility with Docker
    #[arg(long, alias = "quiet-pull", overrides_with = "rm", hide = true)]
    rm: bool,
    /// The service, and then a command in place of its own
    #[arg(trailing_var_arg = true, required = true, value_name = "SERVICE")]
    words: Vec<String>,
}

pub(super) fn exec(deployed: &Deployed, options: &ExecOptions) -> Result<ExitCode> {
    let (service, command) = options.words.split_at(1);
    let (name, job) = deployed.select(service)?[0];
    let mut running = deployed.allocs(&job.id)?;
    running.retain(|alloc| is_wanted(alloc) && is_running(alloc));
    running.sort_by_key(|alloc| (number_of(alloc), alloc.create_time));
    let alloc = match options.index {
        None => {
            running.first().with_context(|| format!("service `{name}` is not running; see `meshctl compose ps`"))?
        }
        Some(index) => {
            // The instances of a global service all have one number.
            let found = match job.kind.as_str() {
                "system" => running.get(usize::from(index) - 1),
                _ => running.iter().find(|alloc| number_of(alloc) == Some(index - 1)),
            };
            found.with_context(|| format!("instance {index} of service `{name}` is not running"))?
        }
    };

    let Process { user, workdir, .. } = &options.process;
    let command = serde_json::to_string(command)?;
    let env =
        Some(options.process.environment()).filter(|env| !env.is_empty()).map(|env| serde_json::json!(env).to_string());
    let route = if user.is_some() || workdir.is_some() || env.is_some() { "exec-as" } else { "exec" };
    let parameters = [
        ("task", Some(job.id.as_str())),
        ("command", Some(&command)),
        ("user", user.as_deref()),
        ("dir", workdir.as_deref()),
        ("env", env.as_deref()),
    ];
    let path = with_query(&format!("/v1/client/allocation/{}/{route}", alloc.id), parameters);
    exit(options.process.streams().attach(&deployed.endpoint, &path)?)
}

pub(super) fn run(endpoint: &Endpoint, source: &Source, options: &RunOptions) -> Result<ExitCode> {
    let (service, command) = options.words.split_at(1);
    let preparation = up::Options {
        services: service.to_vec(),
        only_prepared: Some(service[0].clone()),
        no_deps: options.no_deps,
        no_build: options.no_build,
        keeps_built_images: !options.build,
        wait_timeout: WAIT_SECONDS,
        ..up::Options::default()
    };
    let up::Outcome { deployed, project, settings } = printing_to_stderr(|| up::run(endpoint, source, &preparation))?;

    let one_off = OneOff {
        service: service[0].clone(),
        job_id: one_off::job_id(&service[0])?,
        command: command.to_vec(),
        entrypoint: options.entrypoint.clone(),
        environment: options.process.environment(),
        user: options.process.user.clone(),
        working_dir: options.process.workdir.clone(),
        is_held: !options.detach,
        is_rehearsal: false,
    };
    let id = one_off.job_id.as_str();
    one_off::catch_interruptions()?;
    one_off::submit(&deployed, &project, &settings, &one_off)?;

    let started = printing_to_stderr(|| one_off::await_start(&deployed, id, Duration::from_secs(WAIT_SECONDS.into())));
    if options.detach && started.is_ok() {
        println!("{id}");
        return Ok(ExitCode::SUCCESS);
    }
    let code = started.and_then(|alloc| {
        let path = format!("/v1/client/allocation/{alloc}/exec-as?task={id}");
        options.process.streams().attach(&deployed.endpoint, &path)
    });
    one_off::remove(&deployed, id);
    exit(code?)
}

impl Process {
    fn environment(&self) -> BTreeMap<String, String> {
        let with_value = |pair: &String| match pair.split_once('=') {
            Some((name, value)) => Some((name.to_owned(), value.to_owned())),
            None => Some((pair.clone(), env_var(pair)?)),
        };
        self.env.iter().filter_map(with_value).collect()
    }

    fn streams(&self) -> Streams {
        Streams { is_interactive: self.interactive.unwrap_or(true), tty: !self.no_tty && has_terminal(), escape: None }
    }
}

fn is_running(alloc: &AllocationListStub) -> bool {
    is_live(alloc) && tasks(alloc).any(|task| task.state == "running")
}

/// An allocation's name ends with its number, from 0, in brackets.
fn number_of(alloc: &AllocationListStub) -> Option<u16> {
    alloc.name.strip_suffix(']')?.rsplit_once('[')?.1.parse().ok()
}

/// Standard output is for the command alone, as in `compose run db pg_dump > dump.sql`.
fn printing_to_stderr<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    let saved = nix::unistd::dup(stdout())?;
    nix::unistd::dup2_stdout(stderr())?;
    let result = work();
    stdout().flush()?;
    nix::unistd::dup2_stdout(saved)?;
    result
}

fn exit(code: i32) -> Result<ExitCode> {
    ensure!((0..=255).contains(&code), "the command has ended with the code {code}");
    Ok(ExitCode::from(code as u8))
}
