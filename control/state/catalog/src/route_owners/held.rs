//! Keeps a route with its job while no instance has it.
//!
//! **While a job that has served a route, port or name still declares it, it stays that job's.** Instances show this as long as
//! there are some. When the last one that has served goes, the route is *held*: nodes keep it, without a target. That ends
//! when an instance serves it again, or when the job no longer declares it.

use super::lifecycle::job_holder;
use crate::features;
use crate::{ApplyContext, Catalog};
use cluster_state::{HeldRoute, Table};
use imbl::ordset::DiffItem;
use model::interpolation::may_resolve_to;
use model::{AllocId, DesiredStatus, HeldRoutes, Instance, Job, JobId, Service, TaskGroup, namespace};
use route_tags::claim::Claim;
use route_tags::expand_datacenter;
use route_tags::tag::Tag;
use std::collections::BTreeSet;

/// Only tags that resolve differently for each allocation can make a job hold more than its file lists.
const HELD_PER_JOB_MAX: usize = 4096;

/// How a `service` block declares a held route.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Declared {
    No,
    /// Its references may resolve to it. Only instances can tell.
    Maybe,
    Yes,
}

impl Catalog {
    /// The names, routes and ports that jobs keep without an instance.
    pub fn held_routes(&self) -> impl Iterator<Item = &HeldRoute> {
        self.route_owners.held.iter()
    }

    /// What nodes are told about a service. `None` if nothing of it is held.
    pub(crate) fn held_routes_of_service(&self, service: &str) -> Option<HeldRoutes> {
        let held: Vec<&HeldRoute> = self.route_owners.held_of_service(service).collect();
        let tags: BTreeSet<&String> = held.iter().map(|one| &one.tag).filter(|tag| !tag.is_empty()).collect();
        let allow: BTreeSet<_> = held.iter().flat_map(|one| &one.allow).copied().collect();
        let routes = HeldRoutes { tags: tags.into_iter().cloned().collect(), allow: allow.into_iter().collect() };
        (!held.is_empty()).then_some(routes)
    }

    /// The services of which other routes are held than in `older`.
    pub(crate) fn services_with_changed_holds<'a>(&'a self, older: &'a Catalog) -> impl Iterator<Item = &'a String> {
        let changes = older.route_owners.held.diff(&self.route_owners.held);
        changes.map(|(DiffItem::Add(held) | DiffItem::Remove(held))| &held.service)
    }

    /// What an allocation has served with its instances `before`, and does not with those `after`.
    pub(crate) fn lost_routes(&self, before: &[Instance], after: &[Instance]) -> Vec<HeldRoute> {
        let mut lost = Vec::new();
        if self.feature_level < features::HELD_ROUTES {
            return lost;
        }
        for old in before.iter().filter(|old| has_served(old) && !old.is_registered()) {
            if !after.iter().any(|new| has_served(new) && new.service == old.service && new.tags == old.tags) {
                lost.extend(routes_of(old));
            }
        }
        lost
    }

    /// Brings a job's held routes up to date after the instances of the allocation `changed` have been replaced.
    pub(crate) fn update_held_routes(
        &mut self,
        at: ApplyContext,
        id: &JobId,
        lost: Vec<HeldRoute>,
        changed: Option<AllocId>,
    ) {
        for route in lost {
            let is_full = self.route_owners.held_of_job(id).nth(HELD_PER_JOB_MAX).is_some();
            if !is_full && self.may_hold(&route) && !self.is_served(&route) {
                self.route_owners.insert_held(route);
                self.indexes.touch_routed(Table::Services, at);
            }
        }

        let current = changed.map_or(&[][..], |alloc| self.services.instances_of_alloc(alloc));
        let is_over = |route: &&HeldRoute| current.iter().any(|one| serves(one, route)) || !self.may_hold(route);
        let ended: Vec<HeldRoute> = self.route_owners.held_of_job(id).filter(is_over).cloned().collect();
        if ended.is_empty() {
            return;
        }
        for route in &ended {
            self.route_owners.remove_held(route);
        }
        self.indexes.touch_routed(Table::Services, at);
        self.release_unused_claims(at, [job_holder(id)].into());
        self.pass_on_ports(at, &ended.iter().filter_map(|route| Claim::of_kernel_port(&route.tag)).collect());
    }

    /// Ends the holds that a change of the job or of the owners has made void.
    pub(super) fn review_held_routes(&mut self, at: ApplyContext, id: &JobId) {
        self.update_held_routes(at, id, Vec::new(), None);
    }

    fn is_served(&self, route: &HeldRoute) -> bool {
        let mut instances =
            self.allocs.of_job(&route.job_id).flat_map(|alloc| self.services.instances_of_alloc(alloc.id));
        instances.any(|instance| serves(instance, route))
    }

    fn may_hold(&self, route: &HeldRoute) -> bool {
        let Some(job) = self.job_with_lasting_claims(&route.job_id) else { return false };
        let is_owner = self.holds_claim_of(&job.id, &route.tag) && !self.lacks_port_of(&route.tag, &route.service);
        is_owner && (self.is_declared_by_newest(job, route) || self.is_declared_by_allocs(job, route))
    }

    fn is_declared_by_newest(&self, job: &Job, route: &HeldRoute) -> bool {
        job.groups.iter().any(|group| {
            match group.all_services().map(|service| declares(service, &service.tags, route)).max() {
                Some(Declared::Yes) => true,
                Some(Declared::Maybe) => !self.is_fully_served(job, group),
                Some(Declared::No) | None => false,
            }
        })
    }

    /// Canaries have tags of their own, and an older version goes on running after a failed deployment.
    fn is_declared_by_allocs(&self, job: &Job, route: &HeldRoute) -> bool {
        let wanted = self.allocs.of_job(&job.id).filter(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run);
        wanted.filter(|alloc| alloc.is_canary() || alloc.job.version != job.version).any(|alloc| {
            alloc.task_group().into_iter().flat_map(TaskGroup::all_services).any(|service| {
                let tags = service.canary_tags.as_ref().filter(|_| alloc.is_canary()).unwrap_or(&service.tags);
                declares(service, tags, route) != Declared::No
            })
        })
    }

    /// Whether the group's instances show all that its references resolve to.
    fn is_fully_served(&self, job: &Job, group: &TaskGroup) -> bool {
        let services = group.all_services().count();
        let mut serving = 0;
        for alloc in self.allocs.of_job(&job.id).filter(|alloc| alloc.group == group.name) {
            if !alloc.is_live() || alloc.desired != DesiredStatus::Run {
                continue;
            }
            let instances = self.services.instances_of_alloc(alloc.id);
            if alloc.job.version != job.version || instances.len() < services || !instances.iter().all(has_served) {
                return false;
            }
            serving += 1;
        }
        serving >= group.count.max(1)
    }
}

fn has_served(instance: &Instance) -> bool {
    !instance.balancing.is_starting
}

/// The instance's name, and each of its routes that is not refused.
fn routes_of(instance: &Instance) -> impl Iterator<Item = HeldRoute> {
    let tags = instance.tags.iter().filter(|tag| Tag::parse(tag).is_some());
    let tags = tags.map(|tag| expand_datacenter(tag.trim(), &instance.datacenter));
    [String::new()].into_iter().chain(tags).map(|tag| HeldRoute {
        job_id: instance.job_id.clone(),
        service: instance.service.clone(),
        tag,
        allow: instance.balancing.allow.clone(),
    })
}

/// Whether an instance of the route's job has it, with whatever options.
fn serves(instance: &Instance, route: &HeldRoute) -> bool {
    let Some(key) = Tag::parse(&route.tag).map(|tag| tag.match_key()) else {
        return has_served(instance) && instance.service == route.service;
    };
    has_served(instance) && instance.tags.iter().any(|tag| match_key(tag, &instance.datacenter).as_ref() == Some(&key))
}

/// An HTTP route stays when its job gives the service another name. A name or a kernel port belongs to one service.
fn declares(service: &Service, tags: &[String], route: &HeldRoute) -> Declared {
    let by_name = compare(&service.name, namespace::split(&route.service).1);
    let Some(held) = Tag::parse(&route.tag) else { return by_name };

    let key = held.match_key();
    let by_tags = tags.iter().map(|tag| match match_key(tag, "${DC}") {
        Some(written) => compare(&written, &key),
        // A reference may resolve to a whole tag.
        None if tag.trim_start().starts_with('$') => Declared::Maybe,
        None => Declared::No,
    });
    let by_tag = by_tags.max().unwrap_or(Declared::No);
    if held.is_for_ingress() { by_tag } else { by_tag.min(by_name) }
}

fn compare(written: &str, resolved: &str) -> Declared {
    if written == resolved {
        Declared::Yes
    } else if may_resolve_to(written, resolved) {
        Declared::Maybe
    } else {
        Declared::No
    }
}

fn match_key(tag: &str, datacenter: &str) -> Option<String> {
    Some(Tag::parse(&expand_datacenter(tag.trim(), datacenter))?.match_key())
}
