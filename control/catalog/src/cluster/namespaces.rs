//! Namespaces, and which jobs each accepts.

use crate::store::invalid;
use crate::{ApplyContext, Catalog};
use model::ValidationError;
use model::acl::replication::ReplicatedKey;
use model::namespace::{self, DEFAULT};
use model::{Job, JobId, Namespace, NamespaceChange, Refusal, Table};
use std::sync::Arc;

/// Maximum number of namespaces, so that a runaway client is stopped here and not by the server's memory.
pub(super) const NAMESPACES_MAX: usize = 1 << 12;

impl Catalog {
    /// The namespace with this name. `default` exists even if it was never configured.
    pub fn namespace(&self, name: &str) -> Option<Arc<Namespace>> {
        let configured = self.namespaces.get(name).cloned();
        configured.or_else(|| (name == DEFAULT).then(|| Arc::new(Namespace::named(DEFAULT))))
    }

    /// All namespaces, ordered by name.
    pub fn namespaces(&self) -> Vec<Arc<Namespace>> {
        let mut all: Vec<Arc<Namespace>> = self.namespaces.values().cloned().collect();
        if let Err(position) = all.binary_search_by(|namespace| namespace.name.as_str().cmp(DEFAULT)) {
            all.insert(position, Arc::new(Namespace::named(DEFAULT)));
        }
        all
    }

    pub fn has_namespace(&self, name: &str) -> bool {
        name == DEFAULT || self.namespaces.contains_key(name)
    }

    pub(crate) fn change_namespace(&mut self, at: ApplyContext, change: &NamespaceChange) -> Result<(), Refusal> {
        let name = match change {
            NamespaceChange::Set(namespace) => &namespace.name,
            NamespaceChange::Delete { name } => name,
        };
        self.check_not_replicated(&ReplicatedKey::Namespace(name.clone()))?;
        match change {
            NamespaceChange::Set(namespace) => self.set_namespace(at, namespace)?,
            NamespaceChange::Delete { name } => self.delete_namespace(at, name)?,
        }
        self.touch(Table::Cluster, at);
        Ok(())
    }

    pub(super) fn set_namespace(&mut self, at: ApplyContext, requested: &Namespace) -> Result<(), Refusal> {
        let name = &requested.name;
        requested.check().map_err(|reason| invalid(name, reason.as_str()))?;
        // DNS names are case-insensitive, so such namespaces could not be told apart.
        let differs_in_case = |other: &&Arc<Namespace>| other.name != *name && other.name.eq_ignore_ascii_case(name);
        if let Some(other) = self.namespaces().iter().find(differs_in_case) {
            return Err(invalid(name, &format!("differs from namespace {:?} only in letter case", other.name)));
        }
        let existing = self.namespaces.get(name);
        if existing.is_none() && self.namespaces.len() >= NAMESPACES_MAX {
            return Err(invalid(name, "reached the limit of 4096 namespaces; delete some first"));
        }
        if let Some(quota) = requested.quota.as_ref().filter(|quota| !self.quotas.contains_key(*quota)) {
            let reason = format!("quota {quota:?} not found; create it with `meshctl quota apply`");
            return Err(invalid(name, &reason));
        }
        let created_at_index = existing.map_or(at.index, |existing| existing.created_at_index);
        let old_quota = existing.and_then(|existing| existing.quota.clone());
        let namespace = Namespace { created_at_index, modified_at_index: at.index, ..requested.clone() };
        self.namespaces.insert(name.clone(), Arc::new(namespace));
        // The other namespaces of the old quota have more headroom now, and this one may have more in the new quota.
        self.mark_quota_freed(old_quota, at.index);
        self.mark_quota_freed(requested.quota.clone(), at.index);
        Ok(())
    }

    pub(super) fn delete_namespace(&mut self, at: ApplyContext, name: &str) -> Result<(), Refusal> {
        if name == DEFAULT {
            return Err(invalid(name, "the default namespace cannot be deleted"));
        }
        if !self.namespaces.contains_key(name) {
            return Err(invalid(name, "namespace not found; see `meshctl namespace list`"));
        }
        if let Some(by) = self.namespace_in_use(name) {
            return Err(invalid(name, &format!("cannot be deleted: {by}")));
        }
        let dead: Vec<JobId> = self.jobs_in(name).map(|job| job.id.clone()).collect();
        dead.iter().for_each(|id| self.purge_job(at, id));
        self.namespaces.remove(name);
        self.remove_mesh_settings(at, name);
        Ok(())
    }

    fn namespace_in_use(&self, name: &str) -> Option<String> {
        let is_dead = |job: &Job| (job.stopped || (job.kind.is_batch() && !job.is_template())) && self.is_finished(job);
        let job = self.jobs_in(name).find(|job| !is_dead(job)).map(|job| match (job.id.name(), job.stopped) {
            (id, true) => format!("job {id:?} is still stopping; retry shortly"),
            (id, false) => {
                format!("it contains job {id:?}; stop it first with `meshctl job stop -namespace {name} {id}`")
            }
        });
        let here = |key| Some(namespace::split(key)).filter(|(namespace, _)| *namespace == name).map(|(_, name)| name);
        let variable = || self.variables().find(|variable| variable.namespace == name);
        let volume = || self.volumes().find_map(|volume| here(&volume.id));
        let host_volume = || self.host_volumes().find(|volume| volume.namespace == name);
        let external = || self.external_services.values().find_map(|external| here(&external.service));
        let entry =
            || self.config_entries().values().find_map(|entry| Some(format!("{}/{}", entry.kind, here(&entry.name)?)));
        job.or_else(|| Some(format!("it contains variable {:?}; purge it first", variable()?.path)))
            .or_else(|| Some(format!("it contains volume {:?}; deregister it first", volume()?)))
            .or_else(|| Some(format!("it contains host volume {:?}; delete it first", host_volume()?.spec.name)))
            .or_else(|| Some(format!("it contains external service {:?}; deregister it first", external()?)))
            .or_else(|| Some(format!("it contains config entry {:?}; delete it first", entry()?)))
    }

    fn jobs_in(&self, name: &str) -> impl Iterator<Item = &Arc<Job>> {
        self.jobs().filter(move |job| job.id.namespace() == name)
    }

    /// Checks whether the job's namespace accepts it.
    pub(crate) fn admit_job(&self, job: &Job) -> Result<(), Refusal> {
        let refuse = |reason: String| Err(Refusal::JobInvalid { id: job.id.clone(), reason });
        match self.namespaces.get(job.id.namespace()) {
            Some(namespace) => namespace.refusal_of(job).map_or(Ok(()), refuse),
            None => self.check_namespace(job.id.namespace()).or_else(|error| refuse(error.into())),
        }
    }

    /// Checks that the namespace exists. The error says how to create it.
    pub fn check_namespace(&self, name: &str) -> Result<(), ValidationError> {
        if self.has_namespace(name) {
            return Ok(());
        }
        Err(ValidationError::new(format!(
            "namespace {name:?} not found; see `meshctl namespace list`, or create it with `meshctl namespace apply \
             {name}`"
        )))
    }
}
