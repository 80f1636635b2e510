//! `meshctl compose up`: checks, builds, shows the changes, and makes them.

use super::record::Deployed;
use super::rollout::{self, Step};
use super::source::{self, Source};
use super::{admission, volumes};
use crate::image_push::{self, Engine};
use anyhow::{Context, Result, ensure};
use clap::Args;
use cli_base::client::Endpoint;
use compose::{Plan, Project, Service, Settings, dns_label};
use nomad_api::pushed_images::{PushedImage, split_reference};
use serde::de::IgnoredAny;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Args)]
pub(super) struct Options {
    /// Only these services, and those that they depend on
    services: Vec<String>,
    /// Show the changes, but build and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Use the images that were pushed last
    #[arg(long)]
    no_build: bool,
    /// Remove the services that are not in the file
    #[arg(long)]
    remove_orphans: bool,
    /// How long to wait for the services
    #[arg(long, value_name = "SECONDS", default_value_t = 900)]
    wait_timeout: u32,
    /// Always the case, for compatibility with Docker
    #[arg(short, long, aliases = ["wait", "build"], overrides_with = "detach", hide = true)]
    detach: bool,
}

pub(super) fn run(endpoint: &Endpoint, source: &Source, options: &Options) -> Result<()> {
    // Check all that can be checked without a change.
    let project = source.load(&options.services)?;
    let plan = source::check(&project)?;
    let deployed = Deployed::read(endpoint, &project.name)?;
    let mut record = deployed.record()?;
    admission::check(&deployed, &plan, &plan.with_dependencies(&options.services))?;
    record.disown(&project.external_volumes()?);
    let volumes = volumes::plan(&deployed, &plan, &record)?;

    // Images and the record affect nothing that runs.
    let namespace_url = format!("/v1/namespace/{}", dns_label(&project.name));
    let has_namespace = deployed.endpoint.get_optional::<IgnoredAny>(&namespace_url)?.is_some();
    if !options.dry_run {
        let built = if options.no_build { Vec::new() } else { build(&plan.with_dependencies(&options.services))? };
        if !has_namespace {
            let name = dns_label(&project.name);
            let keys = json!({ "Allowed": [format!("{name}/*")] });
            let namespace = json!({ "Name": name, "Description": "Compose project", "Keys": keys });
            let created = deployed.endpoint.put::<IgnoredAny>(&namespace_url, &namespace);
            created
                .context("failed to create the project's namespace; an operator can, with `meshctl namespace apply`")?;
        }
        record.ranks.extend(plan.ranks());
        deployed.save(&record)?;
        for image in built {
            image_push::from_engine(&deployed.endpoint, &Engine::find()?, image)?;
        }
    }
    let pushed = if has_namespace || !options.dry_run { deployed.endpoint.get(image_push::PATH)? } else { Vec::new() };
    let settings = Settings { salt: Some(record.salt.clone()), image_ids: image_ids(&plan, &pushed) };
    let plan = source::translate(&project, &settings)?;

    let mut steps = Vec::new();
    for service in plan.with_dependencies(&options.services) {
        // Otherwise the nodes would ask a registry for a name that anybody may have taken there.
        let has_image = service.build.is_none() || settings.image_ids.contains_key(&service.image);
        ensure!(has_image || options.dry_run, "{} has not been pushed; leave out --no-build", service.image);
        steps.push(Step::plan(&deployed, service).with_context(|| format!("failed to plan `{}`", service.name))?);
    }
    for changes in &volumes {
        changes.print();
    }
    for step in &steps {
        step.print();
    }
    let orphans = orphans(&deployed, &project, &plan, options);
    if options.dry_run {
        return Ok(());
    }

    // An orphan serves until the other services are ready, unless one of them needs its volume.
    let mut removed_first = Vec::new();
    let mut removed_last = Vec::new();
    for id in orphans {
        match admission::overlap(&deployed, &plan, id)? {
            Some((_, heir)) if !options.remove_orphans => {
                anyhow::bail!("`{id}` still has a port or volume of `{heir}`; add --remove-orphans")
            }
            Some((admission::Shared::Volume, heir)) => {
                println!("{id}: warning: it stops before the image of `{heir}` is pulled, because they share a volume");
                removed_first.push(id);
            }
            _ if options.remove_orphans => removed_last.push(id),
            _ => {}
        }
    }
    for changes in volumes {
        changes.apply(&deployed, &mut record)?;
    }
    deployed.remove(&removed_first)?;
    rollout::run(&deployed, steps, &removed_last, Duration::from_secs(options.wait_timeout.into()))
}

/// Returns the names of the images.
fn build<'a>(services: &[&'a Service]) -> Result<Vec<&'a String>> {
    let mut images = Vec::new();
    for service in services {
        let Some(build) = service.build.as_ref().filter(|_| !images.contains(&&service.image)) else { continue };
        eprintln!("Building {}", service.image);
        let directory = tempfile::tempdir().context("failed to create a temporary directory")?;
        let mut arguments = build.arguments.clone();
        if let Some(text) = &build.inline_dockerfile {
            let file = directory.path().join("Dockerfile");
            std::fs::write(&file, text).context("failed to write a temporary file")?;
            arguments.insert(0, format!("--file={}", file.display()));
        }
        Engine::find()?.build(&arguments, &build.env).with_context(|| format!("failed to build `{}`", service.name))?;
        images.push(&service.image);
    }
    Ok(images)
}

fn image_ids(plan: &Plan, pushed: &[PushedImage]) -> BTreeMap<String, String> {
    let with_id = |service: &Service| {
        let mut current = pushed.iter().filter(|image| !image.replaced);
        let image = current.find(|image| split_reference(&service.image) == (image.name.clone(), None))?;
        Some((service.image.clone(), image.id.clone()))
    };
    plan.services.iter().filter_map(with_id).collect()
}

/// Prints and returns the jobs whose services the file no longer has.
fn orphans<'a>(deployed: &'a Deployed, project: &Project, plan: &Plan, options: &Options) -> Vec<&'a str> {
    let mut orphans = Vec::new();
    for (name, job) in deployed.services().filter(|(name, _)| !project.inactive.contains(*name)) {
        if !plan.services.iter().any(|service| service.job.id.name() == job.id) {
            let action = if options.remove_orphans { "remove" } else { "not in the file; --remove-orphans removes it" };
            println!("service {name}: {action}");
            orphans.push(job.id.as_str());
        }
    }
    orphans
}
