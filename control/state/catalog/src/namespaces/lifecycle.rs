//! The commands that set and delete a namespace. It can be deleted only when no subject has anything left in it.

use crate::features;
use crate::refusals::invalid;
use crate::{ApplyContext, Catalog};
use cluster_state::acl::replication::ReplicatedKey;
use cluster_state::{Namespace, NamespaceChange, Refusal, Table};
use model::namespace::{self, DEFAULT};
use model::{Job, JobId};

impl Catalog {
    pub(crate) fn change_namespace(&mut self, at: ApplyContext, change: &NamespaceChange) -> Result<(), Refusal> {
        let name = match change {
            NamespaceChange::Set(namespace) => &namespace.name,
            NamespaceChange::Delete { name } => name,
        };
        self.acl.check_not_replicated(&ReplicatedKey::Namespace(name.clone()))?;
        match change {
            NamespaceChange::Set(namespace) => self.set_namespace(at, namespace)?,
            NamespaceChange::Delete { name } => self.delete_namespace(at, name)?,
        }
        self.indexes.touch(Table::Cluster, at);
        Ok(())
    }

    /// Checks whether the job's namespace accepts it, and the hosts and addresses of its routes.
    pub(crate) fn admit_job(&self, job: &Job) -> Result<(), Refusal> {
        self.namespaces.admit_job(job)?;
        self.check_addresses_of_job(job)?;
        let Some(refusal) = self.forbidden_host(job) else { return Ok(()) };
        let reason = format!("{refusal}; see `meshctl namespace status {}`", job.id.namespace());
        Err(Refusal::JobInvalid { id: job.id.clone(), reason })
    }

    pub(crate) fn set_namespace(&mut self, at: ApplyContext, requested: &Namespace) -> Result<(), Refusal> {
        let before = self.namespaces.get(&requested.name).unwrap_or_default();
        let hosts_before = before.hosts.clone();

        // Nomad's clients and older regions do not know the list of callers, and must not close a namespace by leaving it out.
        let allow_from = requested.allow_from.clone().filter(|_| at.feature_level >= features::CLOSED_BY_DEFAULT);
        let requested =
            &Namespace { allow_from: allow_from.or_else(|| before.allow_from.clone()), ..requested.clone() };
        if at.feature_level < features::ROUTE_OWNERS {
            // A copy from a newer region may have a list that some of this region's servers cannot read.
            return self.namespaces.set(at, &Namespace { hosts: hosts_before, ..requested.clone() });
        }
        self.namespaces.set(at, requested)?;
        if requested.hosts != hosts_before {
            self.review_route_owners(at);
        }
        Ok(())
    }

    pub(crate) fn delete_namespace(&mut self, at: ApplyContext, name: &str) -> Result<(), Refusal> {
        if name == DEFAULT {
            return Err(invalid(name, "the default namespace cannot be deleted"));
        }
        if !self.namespaces.configured.contains_key(name) {
            return Err(invalid(name, "namespace not found; see `meshctl namespace list`"));
        }
        if let Some(by) = self.namespace_in_use(name) {
            return Err(invalid(name, &format!("cannot be deleted: {by}")));
        }

        // Only dead jobs are left. They go with the namespace, as do its claims, reserved hosts and mesh settings.
        let dead: Vec<JobId> = self.jobs.in_namespace(name).map(|job| job.id.clone()).collect();
        for id in &dead {
            self.purge_job(at, id);
        }
        self.release_claims_of_namespace(at, name);
        let removed = self.namespaces.configured.remove(name);
        if removed.is_some_and(|removed| !removed.hosts.allowed.is_empty()) {
            self.review_route_owners(at);
        }
        self.mesh.remove_settings_of(at, &mut self.indexes, name);
        Ok(())
    }

    /// Why the namespace cannot be deleted, or `None` if it can.
    fn namespace_in_use(&self, name: &str) -> Option<String> {
        let is_dead =
            |job: &Job| (job.stopped || (job.kind.is_batch() && !job.is_template())) && self.is_job_finished(job);
        if let Some(job) = self.jobs.in_namespace(name).find(|job| !is_dead(job)) {
            let id = job.id.name();
            if job.stopped {
                return Some(format!("job {id:?} is still stopping; retry shortly"));
            }
            let reason =
                format!("it contains job {id:?}; stop it first with `meshctl job stop -namespace {name} {id}`");
            return Some(reason);
        }
        if let Some(variable) = self.store.variables().find(|variable| variable.namespace == name) {
            return Some(format!("it contains variable {:?}; purge it first", variable.path));
        }
        if let Some(volume) = self.volumes.csi_volumes().find_map(|volume| name_within(name, &volume.id)) {
            return Some(format!("it contains volume {volume:?}; deregister it first"));
        }
        if let Some(volume) = self.volumes.host_volumes().find(|volume| volume.namespace == name) {
            return Some(format!("it contains host volume {:?}; delete it first", volume.spec.name));
        }
        for external in self.registrations.all_external_services() {
            if let Some(service) = name_within(name, &external.service) {
                return Some(format!("it contains external service {service:?}; deregister it first"));
            }
        }
        for entry in self.mesh.config_entries().values() {
            if let Some(entry_name) = name_within(name, &entry.name) {
                let label = format!("{}/{entry_name}", entry.kind);
                return Some(format!("it contains config entry {label:?}; delete it first"));
            }
        }
        None
    }
}

/// The name in a cluster-wide key, if the key belongs to the namespace `wanted`.
fn name_within<'a>(wanted: &str, key: &'a str) -> Option<&'a str> {
    let (owner, name) = namespace::split(key);
    (owner == wanted).then_some(name)
}
