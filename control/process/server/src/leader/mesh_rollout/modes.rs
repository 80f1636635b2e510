//! The mTLS mode that each scope asks for, from all the places where one can be written.

use catalog::Catalog;
use mesh_config::ConfigEntries;
use model::{GatewayKind, Job, MeshScope, MtlsMode, Scoped, Service, namespace};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

/// Where a mode comes from. Within one scope, a later one overrides an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModeSource {
    /// `mesh_mtls` in the servers' configuration.
    Configuration,
    Job,
    ConfigEntry,
    /// `meshctl mesh mode`.
    Setting,
}

impl ModeSource {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Configuration => "configuration",
            Self::Job => "job",
            Self::ConfigEntry => "config entry",
            Self::Setting => "setting",
        }
    }
}

pub(crate) fn requested(catalog: &Catalog, entries: &ConfigEntries) -> Scoped<(MtlsMode, ModeSource)> {
    let settings = catalog.mesh().settings();
    let default = settings.default_mode.map(|mode| (MeshScope::Cluster, (mode, ModeSource::Configuration)));
    let mut written = Vec::new();
    for (scope, mode) in entries.mtls_modes() {
        written.push((scope, (mode, ModeSource::ConfigEntry)));
    }
    for (scope, mode) in settings.modes.iter() {
        written.push((scope, (mode, ModeSource::Setting)));
    }

    // What a job implies depends on the mode that its service would have otherwise, so that mode is computed first.
    let without_jobs: Scoped<_> = default.clone().into_iter().chain(written.iter().cloned()).collect();
    let inherited = |scope: &MeshScope| without_jobs.of(scope).map(|(mode, _)| mode).unwrap_or_default();
    let of_jobs = of_jobs(catalog, inherited).into_iter().map(|(scope, mode)| (scope, (mode, ModeSource::Job)));

    // For the same scope, a later source overrides an earlier one.
    default.into_iter().chain(of_jobs).chain(written).collect()
}

/// What `connect` blocks imply, where that differs from the mode that a service would have anyway.
fn of_jobs(catalog: &Catalog, inherited: impl Fn(&MeshScope) -> MtlsMode) -> Vec<(MeshScope, MtlsMode)> {
    let transparent = catalog.jobs().with_connect().filter(|job| services(job).any(is_transparent));
    let namespaces: BTreeSet<&str> = transparent.map(|job| job.id.namespace()).collect();

    let mut modes = BTreeMap::new();
    for job in catalog.jobs().with_connect() {
        for service in services(job) {
            let scope = MeshScope::Service(namespace::key(job.id.namespace(), &service.name).into_owned());
            let current = inherited(&scope);
            let mode = match service.gateway.as_deref().map(|gateway| gateway.kind) {
                // Its clients are outside the mesh.
                Some(GatewayKind::Ingress) => current.min(MtlsMode::Permissive),
                _ if is_transparent(service) => MtlsMode::Strict,
                // A transparent proxy reaches it without an upstream, and it may listen on 127.0.0.1 alone.
                _ if service.connect.is_some() && namespaces.contains(job.id.namespace()) => {
                    current.max(MtlsMode::Permissive)
                }
                _ => current,
            };
            // Of two jobs with one service, the stricter one counts.
            let strictest = modes.entry(scope).or_insert(mode);
            *strictest = mode.max(*strictest);
        }
    }

    // Keep the modes that differ from the inherited one. Only an ingress gateway can have a weaker mode.
    modes.retain(|scope, mode| match (*mode).cmp(&inherited(scope)) {
        Ordering::Less => !has_other_than_gateways(catalog, scope),
        Ordering::Equal => false,
        Ordering::Greater => true,
    });
    modes.into_iter().collect()
}

fn services(job: &Job) -> impl Iterator<Item = &Service> {
    job.groups.iter().flat_map(|group| &group.services)
}

fn is_transparent(service: &Service) -> bool {
    service.connect.as_ref().is_some_and(|connect| connect.transparent.is_some())
}

/// Whether some job has the service other than as an ingress gateway. A gateway of the same name must not weaken it.
fn has_other_than_gateways(catalog: &Catalog, scope: &MeshScope) -> bool {
    let MeshScope::Service(key) = scope else { return false };
    let (namespace, name) = namespace::split(key);
    for job in catalog.jobs().iter() {
        if job.stopped || job.id.namespace() != namespace {
            continue;
        }
        for service in job.groups.iter().flat_map(|group| group.all_services()) {
            let is_ingress = service.gateway.as_ref().is_some_and(|gateway| gateway.kind == GatewayKind::Ingress);
            if service.name == name && !is_ingress {
                return true;
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::{CatalogImage, JobRecord, MeshSettings, MeshState};
    use mesh_config::Entry;
    use model::{Connect, Gateway, Index, JobId, TaskGroup, Timestamp};
    use std::sync::Arc;

    fn job(namespace: &str, name: &str, connect: Connect) -> Arc<JobRecord> {
        job_with(namespace, name, Service { connect: Some(connect), ..Service::named(name, Some("80")) })
    }

    fn job_with(namespace: &str, name: &str, service: Service) -> Arc<JobRecord> {
        let groups = vec![TaskGroup { services: vec![service], ..TaskGroup::named("main") }];
        Arc::new(JobRecord {
            recovery_hold: None,
            versions: vec![Arc::new(Job { id: JobId::new(namespace, name), groups, ..Job::named(name) })],
            purge: false,
            created_at_index: Index(1),
            modified_at_index: Index(1),
            job_modified_at_index: Index(1),
            last_launch: Timestamp::NEVER,
            scaling_events: Vec::new(),
            sources: Default::default(),
            tags: Default::default(),
            changes: Vec::new(),
            regional: Default::default(),
        })
    }

    fn catalog(settings: MeshSettings) -> Catalog {
        let transparent = Connect { transparent: Some(Default::default()), ..Connect::default() };
        let jobs = vec![
            job("default", "web", transparent),
            job("default", "db", Connect::default()),
            job("blue", "db", Connect::default()),
        ];
        let mesh = MeshState { settings: Arc::new(settings), ..MeshState::default() };
        Catalog::from_image(CatalogImage { jobs, mesh, ..CatalogImage::default() })
    }

    #[test]
    fn a_transparent_proxy_affects_only_the_sidecars_of_its_namespace() {
        let modes = requested(&catalog(MeshSettings::default()), &ConfigEntries::default());
        let of = |service| modes.of_service(service).map(|(mode, _)| mode);
        assert_eq!(
            ["web", "db", "plain", "db@blue"].map(of),
            [Some(MtlsMode::Strict), Some(MtlsMode::Permissive), None, None]
        );
        let strict = MeshSettings { default_mode: Some(MtlsMode::Strict), ..MeshSettings::default() };
        let modes = requested(&catalog(strict), &ConfigEntries::default());
        assert_eq!(modes.of_service("db"), Some((MtlsMode::Strict, ModeSource::Configuration)), "no job weakens it");
    }

    #[test]
    fn an_ingress_gateway_weakens_no_other_service_of_its_name() {
        let gateway = Gateway { kind: GatewayKind::Ingress, entry: Default::default(), proxy: Default::default() };
        let edge =
            job_with("default", "edge", Service { gateway: Some(Box::new(gateway)), ..Service::named("db", None) });
        let mode = |other: Option<Arc<JobRecord>>| {
            let jobs: Vec<_> = other.into_iter().chain([Arc::clone(&edge)]).collect();
            let settings = Arc::new(MeshSettings { default_mode: Some(MtlsMode::Strict), ..MeshSettings::default() });
            let mesh = MeshState { settings, ..MeshState::default() };
            let catalog = Catalog::from_image(CatalogImage { jobs, mesh, ..CatalogImage::default() });
            requested(&catalog, &ConfigEntries::default()).of_service("db").map(|(mode, _)| mode)
        };
        assert_eq!(mode(None), Some(MtlsMode::Permissive));
        assert_eq!(mode(Some(job("default", "db", Connect::default()))), Some(MtlsMode::Strict));
        assert_eq!(mode(Some(job_with("default", "db", Service::named("db", None)))), Some(MtlsMode::Strict));
    }

    #[test]
    fn a_setting_overrides_an_entry_which_overrides_the_configuration() {
        let entry = Entry::parse(r#"{"Kind": "proxy-defaults", "Name": "global", "MutualTLSMode": "strict"}"#, None);
        let entries = ConfigEntries::default().with(entry.unwrap()).unwrap();
        let mut settings = MeshSettings { default_mode: Some(MtlsMode::Permissive), ..MeshSettings::default() };
        let of_cluster = |settings: &MeshSettings| requested(&catalog(settings.clone()), &entries).of_cluster();
        assert_eq!(of_cluster(&settings), Some((MtlsMode::Strict, ModeSource::ConfigEntry)));
        settings.modes.set(MeshScope::Cluster, Some(MtlsMode::Off));
        assert_eq!(of_cluster(&settings), Some((MtlsMode::Off, ModeSource::Setting)));
        settings.modes.set(MeshScope::Service("web".to_owned()), Some(MtlsMode::Off));
        assert_eq!(
            requested(&catalog(settings), &entries).of_service("web"),
            Some((MtlsMode::Off, ModeSource::Setting))
        );
    }
}
