//! `meshctl compose up`: checks, builds, shows the changes, and makes them.

use super::copies::{self, Deletions};
use super::lifecycle::StopTimeout;
use super::networks::{self, Networks};
use super::record::{Deployed, Record};
use super::rollout::{self, Step};
use super::source::{self, Source};
use super::{admission, build, images, one_off, volumes};
use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use cli_base::client::{Endpoint, is_forbidden};
use compose::{Kind, Plan, Project, PullPolicy, Service, Settings};
use std::collections::BTreeSet;
use std::time::Duration;

pub(super) const WAIT_SECONDS: u32 = 900;

#[derive(Args, Default)]
pub(super) struct Options {
    /// Only these services, and those that they depend on
    pub services: Vec<String>,
    /// Leave out the services that they depend on
    #[arg(long)]
    pub no_deps: bool,
    /// Replace the instances even if nothing has changed
    #[arg(long)]
    pub force_recreate: bool,
    /// When to ask the registries for the images of the tags [default: the services' `pull_policy`]
    #[arg(long, value_name = "POLICY")]
    pub pull: Option<Pull>,
    /// Show the changes, but build and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Use the images that were pushed last
    #[arg(long)]
    pub no_build: bool,
    /// Build only the images that the cluster lacks.
    #[arg(skip)]
    pub keeps_built_images: bool,
    /// Remove the services that are not in the file
    #[arg(long)]
    pub remove_orphans: bool,
    /// From now on, let only the members of its networks reach a service's unpublished ports [default: true for a new project]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true",
          value_parser = usertext::scalar::go_bool, value_name = "BOOL")]
    pub separate_networks: Option<bool>,
    /// How long to wait for the services
    #[arg(long, value_name = "SECONDS", default_value_t = WAIT_SECONDS)]
    pub wait_timeout: u32,
    #[command(flatten)]
    pub timeout: StopTimeout,
    /// Always the case, for compatibility with Docker
    #[arg(short, long, aliases = ["wait", "build", "quiet-pull"], overrides_with = "detach", hide = true)]
    pub detach: bool,
    /// A service that gets its image and its volumes, but is left as it is.
    #[arg(skip)]
    pub only_prepared: Option<String>,
}

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Pull {
    Always,
    Missing,
    Never,
}

/// What the project was deployed with.
pub(super) struct Outcome {
    pub deployed: Deployed,
    pub project: Project,
    pub settings: Settings,
}

pub(super) fn run(endpoint: &Endpoint, source: &Source, options: &Options) -> Result<Outcome> {
    // Check all that can be checked without a change.
    let project = source.load(&options.services)?;
    let draft = source::translate(&project, &Settings { separates_networks: true, ..Settings::default() })?;
    if options.only_prepared.is_none() {
        source::print_warnings(&draft);
    }
    let deployed = Deployed::read(endpoint, &project.name)?;
    let mut record = deployed.record()?;
    let selected = draft.select(&options.services, !options.no_deps);
    admission::check(&deployed, &draft, &selected)?;
    record.disown(&project.external_volumes()?);
    let volumes = volumes::plan(&deployed, &draft, &record)?;
    let deletions = Deletions::find(&deployed, &record, &selected)?;

    // Images affect nothing that runs.
    let policy = options.pull.map(|pull| match pull {
        Pull::Always => PullPolicy::Always,
        Pull::Missing => PullPolicy::Missing,
        Pull::Never => PullPolicy::Never,
    });
    if !options.dry_run && !options.no_build {
        let mut to_build = selected.clone();
        if options.keeps_built_images {
            let pushed = images::pushed_ids(&deployed, &draft)?;
            to_build.retain(|service| !pushed.contains_key(&service.image));
        }
        build::build_and_push(&deployed, &to_build, &build::Options::default())?;
    }
    images::choose(&deployed, &mut record, &draft, &selected, policy)?;
    record.images.forget_unused(&draft, &project.images_of_inactive_services());
    choose_networks(&deployed, &mut record, &selected, options)?;
    for service in draft.select(&options.services, false).iter().filter(|_| options.force_recreate) {
        *record.generations.entry(service.name.clone()).or_default() += 1;
    }

    let early_readers = copies::early_readers(&record, &selected);
    for (reader, _) in early_readers.iter().filter(|(reader, _)| reader.kind == Kind::OneShot) {
        *record.generations.entry(reader.name.clone()).or_default() += 1;
    }

    let settings = record.settings(images::pushed_ids(&deployed, &draft)?);
    let plan = source::translate(&project, &settings)?;
    let mut services = plan.select(&options.services, !options.no_deps);
    for service in services.iter().filter(|service| service.build.is_some() && !options.dry_run) {
        // Otherwise the nodes would ask a registry for a name that anybody may have taken there.
        ensure!(
            settings.image_ids.contains_key(&service.image),
            "{} has not been pushed; leave out --no-build",
            service.image
        );
    }
    copies::warn_of_unsent(&plan, &services);
    services.retain(|service| options.only_prepared.as_ref() != Some(&service.name));
    copies::check_shared(&deployed, &record, &project, &selected, &services, options.remove_orphans)?;
    let mut steps = Vec::new();
    for service in &services {
        steps.push(Step::plan(&deployed, service).with_context(|| format!("failed to plan `{}`", service.name))?);
    }

    for changes in &volumes {
        changes.print();
    }
    deletions.print();
    for (service, step) in services.iter().zip(&steps) {
        step.print();
        volumes::warn_of_dropped(&deployed, service)?;
        volumes::warn_of_hidden_image_data(&deployed, service)?;
        if step.may_change_image() {
            volumes::warn_of_kept_files(&record, service);
        }
    }
    let orphans = Orphans::find(&deployed, &project, &plan, options)?;
    if options.dry_run {
        return Ok(Outcome { deployed, project, settings });
    }
    deletions.confirm()?;
    check_still_wanted(&deployed, &record, &project, &settings, &services)?;

    update_record(&mut record, &deployed, &project, &plan, &selected, &services);
    deployed.save(&mut record)?;
    let added = networks::write(&deployed, &services, record.networks.unwrap_or(Networks::Shared))?;
    for changes in volumes {
        changes.apply(&deployed, &mut record)?;
    }

    let timeout = Duration::from_secs(options.wait_timeout.into());

    // A container of the writer brings the files, even if nothing runs in it.
    for writer in BTreeSet::from_iter(early_readers.iter().map(|(_, writer)| &writer.name)) {
        one_off::rehearse(&deployed, &project, &settings, writer, timeout)
            .with_context(|| format!("failed to send the files of `{writer}`"))?;
    }
    record.copy_digests.extend(
        selected.iter().flat_map(|service| &service.copies).map(|(volume, copy)| (volume.clone(), copy.digest.clone())),
    );
    deployed.save(&mut record)?;

    // The servers prepare a new version of a job, but know nothing of a job that takes another's place.
    for (service, step) in services.iter().zip(&steps) {
        if orphans.heirs.contains(&service.name) || step.needs_rehearsal(&deployed)? {
            println!("{}: trying its image before the old containers stop", service.name);
            let prepared = one_off::rehearse(&deployed, &project, &settings, &service.name, timeout);
            prepared.with_context(|| format!("failed to prepare `{}`, so nothing was stopped", service.name))?;
        }
    }
    deployed.remove(&orphans.removed_first)?;
    rollout::run(&deployed, &mut record, steps, &orphans.removed_last, &added, timeout)?;
    finish_networks(&deployed, &mut record, &plan, &services)?;
    Ok(Outcome { deployed, project, settings })
}

/// A build or a question may take long. A `pull` in the meantime must not be undone, least of all for a database.
fn check_still_wanted(
    deployed: &Deployed,
    record: &Record,
    project: &Project,
    settings: &Settings,
    services: &[&Service],
) -> Result<()> {
    let (latest, _) = deployed.merged(record)?;
    if latest == *record {
        return Ok(());
    }
    let plan = source::translate(project, &latest.settings(settings.image_ids.clone()))?;
    for service in services {
        let is_same = plan.services.iter().any(|other| other.job == service.job);
        ensure!(is_same, "another command has changed `{}` meanwhile; run this one again", service.name);
    }
    Ok(())
}

fn update_record(
    record: &mut Record,
    deployed: &Deployed,
    project: &Project,
    plan: &Plan,
    selected: &[&Service],
    updated: &[&Service],
) {
    record.ranks.extend(plan.ranks());
    for service in &plan.services {
        let restarting = service.dependencies.iter().filter(|dependency| dependency.restarts);
        record.restarts_with.insert(service.name.clone(), restarting.map(|other| other.service.clone()).collect());
        let needed = plan.with_dependencies(std::slice::from_ref(&service.name));
        let others = needed.iter().map(|other| other.name.clone()).filter(|name| *name != service.name);
        record.dependencies.insert(service.name.clone(), others.collect());
    }
    record.dependencies.retain(|name, dependencies| project.has_service(name) && !dependencies.is_empty());
    record.restarts_with.retain(|name, dependencies| project.has_service(name) && !dependencies.is_empty());
    record.stopped.retain(|name| project.has_service(name) && !updated.iter().any(|service| service.name == *name));
    record.one_shots.retain(|name| project.has_service(name));
    for service in updated {
        if service.runs_to_completion() {
            record.one_shots.insert(service.name.clone());
        } else {
            record.one_shots.remove(&service.name);
        }
        let digests = service.copies.iter().map(|(volume, copy)| (volume.clone(), copy.digest.clone()));
        record.sent_copies.insert(service.name.clone(), digests.collect());
    }
    let exists = |name: &str| project.has_service(name) || deployed.has_service(name);
    record.sent_copies.retain(|name, sent| exists(name) && !sent.is_empty());
    record.owed_restarts.retain(|name| project.has_service(name));
    for (volume, copy) in selected.iter().flat_map(|service| &service.copies) {
        record.copies.insert(volume.clone(), copy.paths.clone());
    }
}

/// Creates the namespace too, because only a write shows whether the token may separate a new project's networks.
fn choose_networks(deployed: &Deployed, record: &mut Record, services: &[&Service], options: &Options) -> Result<()> {
    let is_running = deployed.services().next().is_some();
    let is_new = record.ranks.is_empty() && !is_running;
    if !options.dry_run {
        deployed.ensure_namespace()?;
    }
    record.networks = match (options.separate_networks, record.networks) {
        (Some(false), _) => Some(Networks::Shared),
        (Some(true), None | Some(Networks::Shared)) if is_running => Some(Networks::Separating),
        (Some(true), None | Some(Networks::Shared)) => Some(Networks::Separate),
        (None, None) if is_new && options.dry_run => Some(Networks::Separate),
        (None, None) if is_new => match networks::write(deployed, services, Networks::Separate) {
            Err(error) if is_forbidden(&error) => {
                eprintln!("Warning: {error:#}");
                None
            }
            written => written.map(|_| Some(Networks::Separate))?,
        },
        (_, chosen) => chosen,
    };
    if record.networks.is_none() && options.only_prepared.is_none() {
        eprintln!(
            "Warning: all jobs of the cluster can reach this project's services, and its `networks` separate nothing. \
             `meshctl compose up --separate-networks` changes that; with `--separate-networks=false` it stays so."
        );
    }
    Ok(())
}

/// Denies and deletes what the instances that have just been replaced still needed.
fn finish_networks(deployed: &Deployed, record: &mut Record, plan: &Plan, updated: &[&Service]) -> Result<()> {
    let Some(chosen) = record.networks else { return Ok(()) };
    let now = Deployed::read(&deployed.endpoint, &deployed.name)?;
    let is_updated = |name: &str| updated.iter().any(|service| service.name == name);
    if chosen == Networks::Separating {
        let others: Vec<&str> =
            now.services().map(|(name, _)| name.as_str()).filter(|name| !is_updated(name)).collect();
        if !others.is_empty() {
            eprintln!("Warning: the networks are separate only after an `up` that also covers {}", others.join(", "));
            return Ok(());
        }
        networks::write(deployed, updated, Networks::Separate)?;
        record.networks = Some(Networks::Separate);
        deployed.save(record)?;
    }
    let is_settled = |name: &str| is_updated(name) || !now.services().any(|(other, _)| other == name);
    networks::prune(deployed, (chosen != Networks::Shared).then_some(plan), is_settled)
}

/// The jobs whose services the file no longer has. One serves until the others are ready, unless they need its volume.
#[derive(Default)]
struct Orphans<'a> {
    removed_first: Vec<&'a str>,
    removed_last: Vec<&'a str>,
    /// The services that take over the volumes of `removed_first`.
    heirs: Vec<String>,
}

impl<'a> Orphans<'a> {
    /// Prints them too.
    fn find(deployed: &'a Deployed, project: &Project, plan: &Plan, options: &Options) -> Result<Self> {
        let mut orphans = Self::default();
        for (name, job) in deployed.services().filter(|(name, _)| !project.inactive.contains(*name)) {
            let id = job.id.as_str();
            if plan.services.iter().any(|service| service.job.id.name() == id) {
                continue;
            }
            let action = if options.remove_orphans { "remove" } else { "not in the file; --remove-orphans removes it" };
            println!("service {name}: {action}");
            match admission::overlap(deployed, plan, id)? {
                Some((_, heir)) if !options.remove_orphans && !options.dry_run => {
                    bail!("`{id}` still has a port or volume of `{heir}`; add --remove-orphans")
                }
                Some((admission::Shared::Volume, heir)) => {
                    orphans.heirs.push(heir.to_owned());
                    orphans.removed_first.push(id);
                }
                _ if options.remove_orphans => orphans.removed_last.push(id),
                _ => {}
            }
        }
        Ok(orphans)
    }
}
