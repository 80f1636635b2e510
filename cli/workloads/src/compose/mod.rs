//! `meshctl compose`: runs the application of a Compose file. The crate `compose` translates it.

mod admission;
mod build;
mod convert;
mod copies;
mod disk;
mod down;
mod exec;
mod images;
mod lifecycle;
mod merge;
mod networks;
mod one_off;
mod progress;
mod record;
mod rollback;
mod rollout;
mod source;
mod status;
mod up;
mod volumes;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use cli_base::client::Endpoint;
use cli_base::success;
use compose::dns_label;
use source::Source;
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    source: Source,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Build, start or update the services, and wait until they are ready
    Up {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        options: up::Options,
    },
    /// Stop and remove the project's services; its volumes stay
    Down {
        #[command(flatten)]
        source: Source,
        /// Also delete the volumes and their data, after asking; -yes answers in advance
        #[arg(short, long)]
        volumes: bool,
        /// Always the case, for compatibility with Docker
        #[arg(long, hide = true)]
        remove_orphans: bool,
        #[command(flatten)]
        timeout: lifecycle::StopTimeout,
    },
    /// Stop services; they keep their jobs
    Stop(WithSource<lifecycle::Options>),
    /// Start services that have stopped, and wait until they are ready
    Start(WithSource<lifecycle::Options>),
    /// Restart services as they are, one instance at a time, and wait until they are ready
    Restart(WithSource<lifecycle::Options>),
    /// Run a command in a service's container
    Exec(exec::ExecOptions),
    /// Run a command in a new container of a service, and remove that afterwards
    Run(exec::RunOptions),
    /// Choose the images that the tags have now, for the next `up`
    Pull(WithSource<images::PullOptions>),
    /// Build the services' images, and push them to the cluster
    Build(WithSource<build::Options>),
    /// List the project's services
    Ps {
        #[command(flatten)]
        source: Source,
        /// Only these services
        services: Vec<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// Always the case, for compatibility with Docker
        #[arg(short, long, hide = true)]
        all: bool,
    },
    /// Print the services' output
    Logs(status::LogOptions),
    /// Print the project as job files, without a cluster
    Convert {
        #[command(flatten)]
        source: Source,
        /// Write jobs, volumes and variables into this new directory
        #[arg(short, long, value_name = "DIRECTORY")]
        output: Option<PathBuf>,
    },
}

#[derive(Args)]
struct WithSource<T: Args> {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    options: T,
}

pub fn run(endpoint: &Endpoint, Options { source: outer, command }: Options) -> Result<ExitCode> {
    success(match command {
        Command::Exec(options) => return exec::exec(&outer.open(endpoint)?, &options),
        Command::Run(options) => return exec::run(endpoint, &outer, &options),
        Command::Up { source, options } => {
            options.timeout.warn();
            up::run(endpoint, &outer.and(source), &options).map(drop)
        }
        Command::Down { source, volumes, timeout, .. } => {
            timeout.warn();
            down::run(endpoint, &outer.and(source), volumes)
        }
        Command::Stop(WithSource { source, options }) => {
            lifecycle::run(lifecycle::stop, endpoint, &outer.and(source), options)
        }
        Command::Start(WithSource { source, options }) => {
            lifecycle::run(lifecycle::start, endpoint, &outer.and(source), options)
        }
        Command::Restart(WithSource { source, options }) => {
            lifecycle::run(lifecycle::restart, endpoint, &outer.and(source), options)
        }
        Command::Pull(WithSource { source, options }) => images::pull(endpoint, &outer.and(source), &options),
        Command::Build(WithSource { source, options }) => build::run(endpoint, &outer.and(source), &options),
        Command::Ps { source, services, json, .. } => status::list(&outer.and(source).open(endpoint)?, &services, json),
        Command::Logs(options) => status::logs(&outer.named(options.project_name.clone()).open(endpoint)?, &options),
        Command::Convert { source, output } => convert::run(&outer.and(source).load(&[])?, output.as_deref()),
    })
}

/// The namespace and the job of a service of the Compose file here, unless a flag names a namespace.
pub(crate) fn job_of_service(endpoint: &Endpoint, service: &str) -> Result<Option<(Endpoint, String)>> {
    if endpoint.namespace_flag().is_some() {
        return Ok(None);
    }
    let project =
        Source::load_if_present().context("failed to read the Compose file here; to reach a job, add -namespace")?;
    let project = project.filter(|project| project.has_service(service));
    Ok(project.map(|project| (endpoint.with_namespace(&dns_label(&project.name)), dns_label(service))))
}
