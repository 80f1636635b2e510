//! The commands that set and delete a namespace. It can be deleted only when no subject has anything left in it.

use crate::refusals::invalid;
use crate::{ApplyContext, Catalog};
use cluster_state::acl::replication::ReplicatedKey;
use cluster_state::{Namespace, NamespaceChange, Refusal, Table, features};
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
        let hosts_before = self.namespaces.get(&requested.name).map(|before| before.hosts.clone()).unwrap_or_default();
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
        let dead: Vec<JobId> = self.jobs.in_namespace(name).map(|job| job.id.clone()).collect();
        for id in &dead {
            self.purge_job(at, id);
        }
        self.release_claims_of_namespace(at, name);
        if self.namespaces.configured.remove(name).is_some_and(|removed| !removed.hosts.allowed.is_empty()) {
            self.review_route_owners(at);
        }
        self.mesh.remove_settings_of(at, &mut self.indexes, name);
        Ok(())
    }

    fn namespace_in_use(&self, name: &str) -> Option<String> {
        let is_dead =
            |job: &Job| (job.stopped || (job.kind.is_batch() && !job.is_template())) && self.is_job_finished(job);
        let job =
            self.jobs.in_namespace(name).find(|job| !is_dead(job)).map(|job| match (job.id.name(), job.stopped) {
                (id, true) => format!("job {id:?} is still stopping; retry shortly"),
                (id, false) => {
                    format!("it contains job {id:?}; stop it first with `meshctl job stop -namespace {name} {id}`")
                }
            });
        let here = |key| Some(namespace::split(key)).filter(|(namespace, _)| *namespace == name).map(|(_, name)| name);
        let variable = || self.store.variables().find(|variable| variable.namespace == name);
        let volume = || self.volumes.csi_volumes().find_map(|volume| here(&volume.id));
        let host_volume = || self.volumes.host_volumes().find(|volume| volume.namespace == name);
        let external = || self.registrations.all_external_services().find_map(|external| here(&external.service));
        let entry = || {
            self.mesh.config_entries().values().find_map(|entry| Some(format!("{}/{}", entry.kind, here(&entry.name)?)))
        };
        job.or_else(|| Some(format!("it contains variable {:?}; purge it first", variable()?.path)))
            .or_else(|| Some(format!("it contains volume {:?}; deregister it first", volume()?)))
            .or_else(|| Some(format!("it contains host volume {:?}; delete it first", host_volume()?.spec.name)))
            .or_else(|| Some(format!("it contains external service {:?}; deregister it first", external()?)))
            .or_else(|| Some(format!("it contains config entry {:?}; delete it first", entry()?)))
    }
}
