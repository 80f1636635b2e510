//! Turns a project into one job for each service. The jobs are written as files, and read like any user's.

mod build;
mod container;
mod copies;
mod dependencies;
mod deploy;
mod draft;
mod hcl;
mod keys;
mod mounts;
mod network;
mod networks;
mod one_off;
mod store;
mod volume_names;
mod volumes;

pub use draft::dns_label;
pub use one_off::{OneOff, translate_one_off};
pub use store::variable_prefix;

use crate::files::Files;
use crate::images::ChosenImages;
use crate::load::Project;
use crate::plan::{Condition, Dependency, Kind, Plan, PullPolicy, Service};
use crate::problem::{Problems, Result};
use draft::{Draft, Input};
use hcl::{Block, quote};
use keys::Findings;
use model::TaskDriver;
use model::job::driver::builtin;
use std::collections::BTreeMap;
use volumes::Volumes;

/// The key of a job's `meta` that has the name of its service.
pub const SERVICE_META: &str = model::job::data::COMPOSE_SERVICE_KEY;
/// The same for a job of `compose run`.
pub const ONE_OFF_META: &str = "compose_run";

/// What only a cluster knows. The default gives files that can be run by hand.
#[derive(Default)]
pub struct Settings {
    /// A secret of the project, for the digests in the paths of variables.
    pub salt: Option<String>,
    /// The IDs of pushed images, by [`Service::image`].
    pub image_ids: BTreeMap<String, String>,
    /// Those of registries.
    pub images: ChosenImages,
    /// By service, how often it was recreated on request. Another number replaces its instances.
    pub generations: BTreeMap<String, u32>,
    /// Whether the jobs enforce [`Service::intentions`].
    pub separates_networks: bool,
}

/// Reports all problems at once.
pub fn translate(project: &Project, files: &dyn Files, settings: &Settings) -> Result<Plan, Problems> {
    let mut findings = Findings { warnings: project.warnings.clone(), ..Findings::default() };
    findings.check_keys(&project.root, "");
    networks::check(&project.root, settings, &mut findings);
    let order = findings.keep(dependencies::order(project)).unwrap_or_default();

    let mut volumes = Volumes::default();
    let mut services = Vec::new();
    for (name, dependencies) in &order {
        let service = &project.root["services"][name];
        let Some(kind) = findings.keep(dependencies::kind_of(name, service, &order)) else { continue };
        let draft = Draft::new(Input { project, files, settings }, &mut findings, name, service, kind, dns_label(name));
        let translated = translate_service(draft, dependencies, &mut volumes);
        services.extend(findings.keep(translated));
    }
    check_conflicts(project, &services, &mut findings);
    networks::check_shared_names(&project.root, &services, &mut findings);
    networks::check_spellings(&project.root, &services, &mut findings);

    match findings.keep(volumes.finish(&dns_label(&project.name))) {
        Some(volumes) if findings.errors.is_empty() => Ok(Plan { services, volumes, warnings: findings.warnings }),
        _ => Err(Problems(Vec::from_iter(findings.errors))),
    }
}

fn translate_service(mut draft: Draft<'_>, dependencies: &[Dependency], volumes: &mut Volumes) -> Result<Service> {
    let Draft { project, settings, service, name, kind, .. } = draft;
    let image = match service["image"].non_empty()? {
        Some(image) => image.to_owned(),
        None if service["build"].is_set() => format!("{}-{}", project.name, name.to_lowercase()),
        None => return Err(service.problem(format!("service `{name}` needs `image` or `build`"))),
    };
    let pull_policy = set_image(&mut draft, &image)?;
    if let Some(generation) = settings.generations.get(name)
        && !draft.is_one_off()
    {
        draft.task.map("meta", &[("compose_generation", quote(&generation.to_string()))]);
    }

    let uses = draft.mounts();
    let written = uses.iter().filter(|used| used.writes).map(|used| used.name.clone()).collect();
    let results = [
        draft.count(),
        draft.placement(),
        draft.restarts(),
        draft.updates(),
        draft.process(),
        draft.network(),
        draft.stopping(),
        draft.isolation(),
        draft.resources(),
        draft.logging(),
        draft.tmpfs(),
        draft.secrets_and_configs(),
        volumes.add(uses, &draft.constraints, &service["x-meshctl"]["backup"]),
    ];
    draft.findings.errors.extend(results.into_iter().filter_map(Result::err));
    let build = draft.build(&image)?;

    let mut job = job_block(&draft);
    // `up` orders the services itself, and not only their first start.
    if settings.salt.is_none() {
        for dependency in dependencies {
            if dependency.is_required && dependency.condition != Condition::Started {
                job.add(Block::new("depends_on").text("job", &dns_label(&dependency.service)));
            }
        }
    }
    let variables = draft.store.finish(&draft.id, settings.salt.as_deref(), draft.task.add(&draft.config));
    let text = Block::default().add(job.add(draft.group.add(&draft.task))).body();

    // Read the file back as a user's would be read.
    let job_file = jobspec::format("", &text).map_err(|error| service.at.rejected(&error))?;
    let parsed = jobspec::parse_hcl_with("", &job_file, &jobspec::Inputs::default());
    let job = parsed.map_err(|error| service.at.rejected(&error))?.job;
    if let Some(option) = unsupported_option(&job) {
        return Err(
            service.problem(format!("the built-in runtime does not support this service's {option}; remove it"))
        );
    }
    let Draft { names, anonymous_volumes, ports, requirements, intentions, copies, .. } = draft;
    let dependencies = dependencies.to_vec();
    Ok(Service {
        name: name.to_owned(),
        names,
        kind,
        image,
        build,
        job_file,
        job,
        variables,
        dependencies,
        ports,
        volumes: written,
        anonymous_volumes,
        requirements,
        pull_policy,
        intentions,
        copies,
    })
}

/// Writes the task's driver and image, pinned to a digest if one is known.
fn set_image(draft: &mut Draft<'_>, image: &str) -> Result<PullPolicy> {
    // With its ID, a new image is a new version of the job, and a revert gets the old one.
    let digest = match draft.settings.image_ids.get(image) {
        Some(id) => Some(format!("sha256:{id}")),
        None => draft.settings.images.of(draft.name, image).cloned(),
    };
    let reference = match &digest {
        Some(digest) => format!("{image}@{digest}"),
        None => image.to_owned(),
    };
    draft.task.text("driver", "docker");
    draft.config.text("image", &reference).text("runtime", builtin::NAME);
    let pull_policy = draft.pull_policy()?;
    if pull_policy == PullPolicy::Always && digest.is_none() {
        draft.config.raw("force_pull", true);
    }
    Ok(pull_policy)
}

fn job_block(draft: &Draft<'_>) -> Block {
    let kind = match draft.kind {
        Kind::Replicated => "service",
        Kind::Global => "system",
        Kind::OneShot | Kind::Background => "batch",
    };
    let mut job = Block::named("job", &draft.id);
    job.text("namespace", &dns_label(&draft.project.name)).text("type", kind);
    job.map("meta", &[(if draft.is_one_off() { ONE_OFF_META } else { SERVICE_META }, quote(draft.name))]);
    for constraint in &draft.constraints {
        job.add(constraint);
    }
    job
}

fn unsupported_option(job: &model::Job) -> Option<String> {
    let TaskDriver::Plugin(config) = &job.groups.first()?.tasks.first()?.driver else { return None };
    builtin::unsupported_option(config, builtin::REVISION)
}

/// The cluster would accept these, and mix the traffic of two services.
fn check_conflicts(project: &Project, services: &[Service], findings: &mut Findings) {
    let mut jobs = BTreeMap::new();
    let mut ports = BTreeMap::new();
    for service in services {
        let node = &project.root["services"][&service.name];
        if let Some(other) = jobs.insert(service.job.id.name(), &service.name) {
            findings.errors.insert(node.problem(format!("its DNS name is also that of `{other}`; rename one of them")));
        }
        for port in &service.ports {
            if let Some(other) = ports.insert(port.tag(), &service.name) {
                // A file may have alternatives, of which `up` is given one.
                let list = if *other == service.name { &mut findings.errors } else { &mut findings.warnings };
                list.insert(port.at.problem(format!("`{other}` already publishes port {}", port.published)));
            }
        }
    }
    let registered = services.iter().flat_map(|service| &service.job.groups).flat_map(|group| &group.services);
    // Only the service of a name has the tag for UDP.
    for of_port in registered.filter(|entry| !entry.tags.iter().any(|tag| tag == "proto=udp")) {
        if let Some(name) = jobs.get(of_port.name.as_str()) {
            let message = "another service needs this name for its port, routes or network; rename this one";
            findings.errors.insert(project.root["services"][name].problem(message));
        }
    }
}
