//! `meshctl migrate import`: copies the data of a running Nomad and Consul.
//!
//! ```text
//! Nomad, Consul ─read─► objects ─┐
//!                                ├─► plan ─► write ─► report
//! this cluster  ─read─► objects ─┘
//! ```
//!
//! Both sides speak the same APIs, so the same code reads them, and equal objects have equal bodies. Nothing is written
//! before everything is read, and the sources only get `GET` requests.

mod api;
mod consul;
mod job;
mod nomad;
mod object;
mod plan;
mod report;
mod source;
#[cfg(test)]
mod tests;
mod write;

use anyhow::{Context, Result};
use api::Reader;
use clap::{ArgGroup, Args};
use cli_base::client::{Endpoint, is_not_found};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use object::{Inventory, Subject};
use source::{ConsulOptions, NomadOptions, Source};
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

type ReadAll = fn(&Reader<'_>, &mut Inventory) -> Result<()>;

#[derive(Args)]
#[command(group = ArgGroup::new("sources").required(true).multiple(true).args(["nomad_address", "consul_address"]))]
pub struct Options {
    /// Show what would be copied, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Replace objects that differ in this cluster
    #[arg(long)]
    overwrite: bool,
    /// Start the jobs that are active in Nomad, instead of registering them as stopped
    #[arg(long)]
    start_jobs: bool,
    /// Copy only these, separated by commas [default: everything]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "KINDS")]
    only: Vec<Subject>,
    #[command(flatten)]
    nomad: NomadOptions,
    #[command(flatten)]
    consul: ConsulOptions,
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<ExitCode> {
    let target = endpoint.with_namespace(model::namespace::DEFAULT).with_timeout(REQUEST_TIMEOUT);
    let sources = [options.nomad.source()?, options.consul.source()?];
    check_target(&target)?;
    for source in sources.iter().flatten() {
        source.check()?.iter().for_each(|warning| eprintln!("Warning: {warning}"));
    }
    let progress = progress_bar();
    let outcome = import(&target, &sources, options, &progress);
    progress.finish_and_clear();
    let steps = outcome?;
    print!("{}", report::render(&steps, options.dry_run));
    Ok(if steps.iter().any(plan::Step::is_failure) { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn import(
    target: &Endpoint,
    [nomad, consul]: &[Option<Source>; 2],
    options: &Options,
    progress: &ProgressBar,
) -> Result<Vec<plan::Step>> {
    let mut wanted = Inventory::default();
    let mut existing = Inventory::default();
    for (source, read) in [(nomad, nomad::read as ReadAll), (consul, consul::read)] {
        let Some(source) = source else { continue };
        read(&Reader { api: source, only: &options.only, progress }, &mut wanted)
            .with_context(|| format!("failed to read from {source}; nothing was changed"))?;
        read(&Reader { api: target, only: &options.only, progress }, &mut existing)
            .with_context(|| format!("failed to read from {}; nothing was changed", target.url()))?;
    }
    let rules =
        plan::Rules { overwrite: options.overwrite, start_jobs: options.start_jobs, own_secret: target.token() };
    let mut steps = plan::steps(wanted, &existing, &rules);
    job::validate_on_server(target, &mut steps, progress)?;
    if !options.dry_run {
        write::open_namespaces(target, &mut steps)
            .context("failed to open the namespace `default`; nothing was changed")?;
        write::apply(target, &mut steps, progress);
    }
    Ok(steps)
}

/// NOMAD_ADDR may still name the old cluster, which must never be written to.
fn check_target(target: &Endpoint) -> Result<()> {
    let level = match target.get::<serde_json::Value>("/v1/agent/members") {
        Err(error) if is_not_found(&error) => None,
        reply => reply.context("failed to query the cluster to import into")?["MeshFeatureLevel"].as_u64(),
    };
    let level = level.with_context(|| {
        format!(
            "{} is not a meshctl server; name the cluster to import into with -address or MESHCTL_ADDR",
            target.url()
        )
    })?;
    Ok(cluster_state::features::check_peer("the cluster", level.try_into()?)?)
}

fn progress_bar() -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{msg:<32} {wide_bar} {pos}/{len} {elapsed}");
    let bar = ProgressBar::with_draw_target(Some(0), ProgressDrawTarget::stderr());
    bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}
