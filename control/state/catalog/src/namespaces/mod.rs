//! Namespaces, which jobs each accepts, and their resource quotas.

mod lifecycle;
mod quotas;

use crate::refusals::invalid;
use crate::watch::changes::diff_rows;
use crate::{ApplyContext, Change};
use cluster_state::{CatalogImage, Namespace, Quota, QuotaUsage, Refusal};
use imbl::OrdMap;
use model::namespace::DEFAULT;
use model::{Index, Job, ValidationError};
use std::mem::take;
use std::sync::Arc;

/// Maximum number of namespaces, so that a runaway client is stopped here and not by the server's memory.
pub(crate) const NAMESPACES_MAX: usize = 1 << 12;

/// The namespaces and their quotas.
#[derive(Clone, Debug, Default)]
pub struct Namespaces {
    /// The namespace `default` exists even if it is not configured.
    configured: OrdMap<String, Arc<Namespace>>,
    quotas: OrdMap<String, Arc<Quota>>,
    // The fields below are derived, and are not part of the image.
    /// The resources that the allocations of each namespace use, whether or not it has a quota.
    usage_by_namespace: OrdMap<String, QuotaUsage>,
    /// The index at which each quota may last have gained headroom: resources were released, or the quota or one of its
    /// namespaces changed.
    quotas_freed: OrdMap<String, Index>,
}

impl Namespaces {
    /// The namespace with this name. `default` exists even if it was never configured.
    pub fn get(&self, name: &str) -> Option<Arc<Namespace>> {
        let configured = self.configured.get(name).cloned();
        configured.or_else(|| (name == DEFAULT).then(|| Arc::new(Namespace::named(DEFAULT))))
    }

    /// All namespaces, ordered by name.
    pub fn all(&self) -> Vec<Arc<Namespace>> {
        let mut all: Vec<Arc<Namespace>> = self.configured.values().cloned().collect();
        if let Err(position) = all.binary_search_by(|namespace| namespace.name.as_str().cmp(DEFAULT)) {
            all.insert(position, Arc::new(Namespace::named(DEFAULT)));
        }
        all
    }

    pub fn contains(&self, name: &str) -> bool {
        name == DEFAULT || self.configured.contains_key(name)
    }

    /// Checks that the namespace exists. The error says how to create it.
    pub fn check_exists(&self, name: &str) -> Result<(), ValidationError> {
        if self.contains(name) {
            return Ok(());
        }
        Err(ValidationError::new(format!(
            "namespace {name:?} not found; see `meshctl namespace list`, or create it with `meshctl namespace apply \
             {name}`"
        )))
    }

    /// The configured namespaces, by name.
    pub(crate) fn table(&self) -> &OrdMap<String, Arc<Namespace>> {
        &self.configured
    }

    /// Checks whether the job's namespace accepts it.
    pub(crate) fn admit_job(&self, job: &Job) -> Result<(), Refusal> {
        let refuse = |reason: String| Err(Refusal::JobInvalid { id: job.id.clone(), reason });
        match self.configured.get(job.id.namespace()) {
            Some(namespace) => namespace.refusal_of(job).map_or(Ok(()), refuse),
            None => self.check_exists(job.id.namespace()).or_else(|error| refuse(error.into())),
        }
    }

    pub(crate) fn set(&mut self, at: ApplyContext, requested: &Namespace) -> Result<(), Refusal> {
        let name = &requested.name;
        requested.check().map_err(|reason| invalid(name, reason.as_str()))?;

        // DNS names are case-insensitive, so such namespaces could not be told apart.
        let differs_in_case = |other: &&Arc<Namespace>| other.name != *name && other.name.eq_ignore_ascii_case(name);
        if let Some(other) = self.all().iter().find(differs_in_case) {
            return Err(invalid(name, &format!("differs from namespace {:?} only in letter case", other.name)));
        }
        let existing = self.configured.get(name);
        if existing.is_none() && self.configured.len() >= NAMESPACES_MAX {
            return Err(invalid(name, "reached the limit of 4096 namespaces; delete some first"));
        }
        if let Some(quota) = requested.quota.as_ref().filter(|quota| !self.quotas.contains_key(*quota)) {
            let reason = format!("quota {quota:?} not found; create it with `meshctl quota apply`");
            return Err(invalid(name, &reason));
        }

        let created_at_index = existing.map_or(at.index, |existing| existing.created_at_index);
        let old_quota = existing.and_then(|existing| existing.quota.clone());
        let namespace = Namespace { created_at_index, modified_at_index: at.index, ..requested.clone() };
        self.configured.insert(name.clone(), Arc::new(namespace));
        // The other namespaces of the old quota have more headroom now, and this one may have more in the new quota.
        self.mark_quota_freed(old_quota, at.index);
        self.mark_quota_freed(requested.quota.clone(), at.index);
        Ok(())
    }

    /// Writes down what has always held, so the namespace keeps its index.
    pub(crate) fn record(&mut self, namespace: Namespace) {
        self.configured.insert(namespace.name.clone(), Arc::new(namespace));
    }

    /// Returns the namespace `default` to its built-in settings.
    pub(crate) fn reset_default(&mut self) {
        self.configured.remove(DEFAULT);
    }

    pub(crate) fn changes_since(&self, older: &Self, changes: &mut Vec<Change>) {
        diff_rows(&older.configured, &self.configured, |row| changes.push(Change::Namespace(row)));
        diff_rows(&older.quotas, &self.quotas, |row| changes.push(Change::Quota(row)));
    }

    /// Moves this subject's records out of the image. Usage is added as the allocations are loaded.
    pub(crate) fn take_from(image: &mut CatalogImage) -> Self {
        let configured = take(&mut image.namespaces).into_iter();
        Self {
            configured: configured.map(|namespace| (namespace.name.clone(), Arc::new(namespace))).collect(),
            quotas: take(&mut image.quotas).into_iter().map(|quota| (quota.name.clone(), Arc::new(quota))).collect(),
            ..Self::default()
        }
    }
}
