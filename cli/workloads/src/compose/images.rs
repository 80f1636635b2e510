//! Chooses the image of each service. Only `up` and `pull` do, so a restart or a move never changes what runs.

use super::progress::is_wanted;
use super::record::{Deployed, Record, is_live};
use super::source::{self, Source};
use crate::image_push;
use anyhow::{Context, Result, ensure};
use clap::Args;
use cli_base::client::{Endpoint, status_of};
use compose::{Plan, PullPolicy, Service};
use nomad_api::pushed_images::{PushedImage, split_reference};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The server asks two rounds of nodes.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args)]
pub(super) struct PullOptions {
    /// Only these services
    services: Vec<String>,
    /// Also the services that they depend on
    #[arg(long)]
    include_deps: bool,
    /// Succeed even if a registry does not answer, or lacks an image
    #[arg(long)]
    ignore_pull_failures: bool,
    /// Print only errors
    #[arg(short, long)]
    quiet: bool,
    /// Always the case, for compatibility with Docker
    #[arg(long, hide = true)]
    ignore_buildable: bool,
}

#[derive(Clone, Copy)]
enum Place<'a> {
    Registry,
    /// Any node's copy.
    Node,
    /// The copy that this allocation runs.
    Alloc(&'a str),
}

pub(super) fn pull(endpoint: &Endpoint, source: &Source, options: &PullOptions) -> Result<()> {
    let project = source.load(&options.services)?;
    let plan = source::translate(&project, &compose::Settings::default())?;
    let deployed = Deployed::read(endpoint, &project.name)?;
    let mut record = deployed.record()?;
    let pushed = pushed_ids(&deployed, &plan)?;
    let mut services = plan.select(&options.services, options.include_deps);
    services.retain(|service| service.pull_policy != PullPolicy::Never);
    warn_of_hidden_tags(&services, &pushed, &deployed.name);
    services.retain(|service| has_tag(service, &pushed));

    let mut failed = Vec::new();
    let tags = services.iter().map(|service| service.image.as_str()).collect();
    for (tag, resolved) in side_by_side(tags, |tag| resolve(&deployed, tag, Place::Registry)) {
        match resolved.and_then(|digest| digest.context("the cluster has to run 0.5.0 for that")) {
            Ok(digest) => {
                if !options.quiet {
                    println!("{tag}: {digest}");
                }
                record.images.set(tag, digest);
            }
            Err(error) => {
                eprintln!("Warning: failed to pull {tag}: {error:#}");
                failed.push(tag);
            }
        }
    }
    // Without a namespace, the first `up` is still to come, and chooses anew.
    if deployed.has_namespace()? {
        deployed.save(&mut record)?;
    }
    ensure!(failed.is_empty() || options.ignore_pull_failures, "failed to pull {}", failed.join(", "));
    Ok(())
}

/// Gives each of the services a digest, unless it has one. `policy` replaces their own.
pub(super) fn choose(
    deployed: &Deployed,
    record: &mut Record,
    plan: &Plan,
    selected: &[&Service],
    policy: Option<PullPolicy>,
) -> Result<()> {
    let pushed = pushed_ids(deployed, plan)?;
    adopt_running(deployed, record, plan, &pushed)?;

    let asks = |service: &&Service| policy.unwrap_or(service.pull_policy) == PullPolicy::Always;
    warn_of_hidden_tags(&Vec::from_iter(selected.iter().copied().filter(asks)), &pushed, &deployed.name);

    let mut open: BTreeMap<&str, PullPolicy> = BTreeMap::new();
    for service in selected.iter().filter(|service| has_tag(service, &pushed)) {
        match policy.unwrap_or(service.pull_policy) {
            PullPolicy::Always => _ = open.insert(&service.image, PullPolicy::Always),
            _ if record.images.of(&service.name, &service.image).is_some() => {}
            policy => _ = open.entry(&service.image).or_insert(policy),
        }
    }
    let resolve_by_policy = |tag: &str| match open[tag] {
        PullPolicy::Always => resolve(deployed, tag, Place::Registry),
        PullPolicy::Never => resolve(deployed, tag, Place::Node),
        PullPolicy::Missing => resolve(deployed, tag, Place::Registry).or_else(|error| {
            let Ok(copy @ Some(_)) = resolve(deployed, tag, Place::Node) else { return Err(error) };
            eprintln!("Warning: using a node's copy of {tag}, which may be outdated: {error:#}");
            Ok(copy)
        }),
    };
    for (tag, resolved) in side_by_side(open.keys().copied().collect(), resolve_by_policy) {
        match resolved.with_context(|| format!("failed to find the image {tag}, so nothing was changed"))? {
            Some(digest) => record.images.set(tag, digest),
            None => eprintln!("Warning: until the cluster runs 0.5.0, a restart may change the image of {tag}"),
        }
    }
    Ok(())
}

/// The IDs of the plan's images that were pushed to the cluster.
pub(super) fn pushed_ids(deployed: &Deployed, plan: &Plan) -> Result<BTreeMap<String, String>> {
    let pushed: Vec<PushedImage> =
        if deployed.has_namespace()? { deployed.endpoint.get(image_push::PATH)? } else { Vec::new() };
    let with_id = |service: &Service| {
        let mut current = pushed.iter().filter(|image| !image.replaced);
        let image = current.find(|image| split_reference(&service.image) == (image.name.clone(), None))?;
        Some((service.image.clone(), image.id.clone()))
    };
    Ok(plan.services.iter().filter_map(with_id).collect())
}

/// Keeps the services whose jobs name only a tag, as those of 0.4.0 do, at the images that they run.
fn adopt_running(
    deployed: &Deployed,
    record: &mut Record,
    plan: &Plan,
    pushed: &BTreeMap<String, String>,
) -> Result<()> {
    let mut unchosen: Vec<&Service> = plan.services.iter().filter(|service| has_tag(service, pushed)).collect();
    unchosen.retain(|service| record.images.of(&service.name, &service.image).is_none());
    for service in unchosen {
        let id = service.job.id.name();
        let task = if deployed.jobs.iter().any(|job| job.id == id) { deployed.task_of(id)? } else { Value::Null };
        let Some(rest) = task["Config"]["image"].as_str().and_then(|image| image.strip_prefix(&service.image)) else {
            continue;
        };
        let digest = match rest.strip_prefix('@') {
            Some(digest) => Some(digest.to_owned()),
            None if rest.is_empty() => running_digest(deployed, service)?,
            None => None,
        };
        if let Some(digest) = digest {
            record.images.adopt(service, digest);
        }
    }
    Ok(())
}

fn running_digest(deployed: &Deployed, service: &Service) -> Result<Option<String>> {
    let allocs = deployed.allocs(service.job.id.name())?;
    let started = allocs.iter().filter(|alloc| alloc.task_states.is_some());
    let Some(newest) = started.max_by_key(|alloc| (is_live(alloc), is_wanted(alloc), alloc.create_time)) else {
        return Ok(None);
    };
    match resolve(deployed, &service.image, Place::Alloc(&newest.id)) {
        Err(error) if newest.client_status == "running" => {
            Err(error).with_context(|| format!("failed to find the image that `{}` runs", service.name))
        }
        // It has never started, or its node is gone.
        resolved => Ok(resolved.ok().flatten()),
    }
}

fn warn_of_hidden_tags(services: &[&Service], pushed: &BTreeMap<String, String>, project: &str) {
    let namespace = compose::dns_label(project);
    let images: BTreeSet<&String> = services.iter().map(|service| &service.image).collect();
    for image in images.into_iter().filter(|image| pushed.contains_key(*image)) {
        eprintln!(
            "Warning: {image} is not pulled, because it was built or pushed here; \
             `meshctl image remove -namespace {namespace} {image}` makes the name a registry's again"
        );
    }
}

/// Whether the image is a registry's, and could change under its name.
fn has_tag(service: &Service, pushed: &BTreeMap<String, String>) -> bool {
    service.build.is_none() && !service.image.contains('@') && !pushed.contains_key(&service.image)
}

/// `None` if the server or its nodes are too old to tell.
fn resolve(deployed: &Deployed, tag: &str, place: Place<'_>) -> Result<Option<String>> {
    let question = match place {
        Place::Registry => json!({ "Name": tag }),
        Place::Node => json!({ "Name": tag, "Local": true }),
        Place::Alloc(id) => json!({ "Name": tag, "Local": true, "AllocID": id }),
    };
    match deployed.endpoint.with_timeout(RESOLVE_TIMEOUT).put::<Value>("/v1/mesh/image-digest", &question) {
        Ok(answer) => Ok(Some(answer["Digest"].as_str().context("the response has no digest")?.to_owned())),
        Err(error) if matches!(status_of(&error), Some(404 | 501)) => Ok(None),
        Err(error) => Err(error),
    }
}

fn side_by_side<T: Send>(tags: BTreeSet<&str>, work: impl Fn(&str) -> Result<T> + Sync) -> Vec<(&str, Result<T>)> {
    const AT_ONCE: usize = 8;
    let work = &work;
    let mut results = Vec::new();
    for batch in Vec::from_iter(tags).chunks(AT_ONCE) {
        std::thread::scope(|scope| {
            let threads: Vec<_> = batch.iter().map(|tag| (*tag, scope.spawn(move || work(tag)))).collect();
            for (tag, thread) in threads {
                results.push((tag, thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))));
            }
        });
    }
    results
}
