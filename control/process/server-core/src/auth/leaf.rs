//! Certificates for programs that speak the mesh's TLS themselves, and who may act as a service.
//!
//! They are made like those of the nodes' mesh proxies: one SPIFFE name, and neither the `mesh://` identity nor the DNS
//! name by which machines are recognized.

use super::Pki;
use super::acl::Caller;
use super::task_identity::TaskIdentity;
use acl::{Permission, Verb};
use catalog::Catalog;
use model::{ServiceIdentity, namespace};
use std::time::Duration;

const NAME_BYTES_MAX: usize = 128;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeafNameError {
    #[error("invalid service name `{0}`: expected letters, digits, `-`, `_` and `.`, and no `_` at the start")]
    Service(String),
    #[error("datacenter `{0}` is not valid in a certificate; rename it, using letters, digits and `-`")]
    Datacenter(String),
}

/// The key of the service that a caller means by a name: a task's own native service, else the name as it is.
pub fn service_key(catalog: &Catalog, caller: &Caller, name: &str) -> String {
    let mut own = caller.task().into_iter().flat_map(|task| native_services(catalog, task));
    own.find(|key| namespace::split(key).1 == name).unwrap_or_else(|| name.to_owned())
}

/// Whether the caller may have the identity of the service with this key.
pub fn may_act_as(catalog: &Catalog, caller: &Caller, key: &str) -> bool {
    caller.task().is_some_and(|task| native_services(catalog, task).iter().any(|own| own == key))
        || caller.may(Permission::Service { namespace: namespace::split(key).0, name: key, verb: Verb::Write })
}

/// The keys of the native services that a task runs.
pub(super) fn native_services(catalog: &Catalog, identity: &TaskIdentity) -> Vec<String> {
    let Some(alloc) = catalog.allocs().get(identity.alloc_id) else { return Vec::new() };
    let Some(group) = alloc.task_group() else { return Vec::new() };
    let Some(node) = catalog.nodes().get(alloc.node_id) else { return Vec::new() };
    let Some(task) = group.tasks.iter().find(|task| task.name == identity.task.task) else { return Vec::new() };
    let names = group.native_services_of(task).filter_map(|service| alloc.service_name(node, service));
    names.map(|name| namespace::key(&identity.task.namespace, &name).into_owned()).collect()
}

/// The name in the certificate. The identities of nodes, jobs and the ingress begin with `_`, so none can be asked for.
pub fn identity(catalog: &Catalog, key: &str, datacenter: &str) -> Result<ServiceIdentity, LeafNameError> {
    let is_plain = |name: &str| {
        (1..=NAME_BYTES_MAX).contains(&name.len())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    };
    let (namespace, service) = namespace::split(key);
    let identity = ServiceIdentity {
        trust_domain: super::connect::trust_domain(catalog),
        namespace: namespace.to_owned(),
        datacenter: datacenter.to_owned(),
        service: service.to_owned(),
    };
    // `web@default` would pass the rules for another name than the one that it stands for.
    if !is_plain(service) || !is_plain(namespace) || service.starts_with('_') || identity.service_key() != key {
        Err(LeafNameError::Service(key.to_owned()))
    } else if !is_plain(datacenter) {
        Err(LeafNameError::Datacenter(datacenter.to_owned()))
    } else {
        Ok(identity)
    }
}

impl Pki {
    /// How long a service's certificate is valid.
    pub fn leaf_validity(&self) -> Duration {
        self.certificate_validity().min(catalog::SERVICE_CERTIFICATE_VALIDITY_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixtures::{alloc, node};
    use cluster_state::{CatalogImage, SigningKey};
    use model::acl::Api;
    use model::{ExecConfig, Index, Job, JobId, NativeService, Service, Task, TaskDriver, TaskGroup, Timestamp};
    use pki::{CertificateAuthority, Credentials, KeyAndRequest, Signer};
    use std::sync::Arc;

    #[test]
    fn a_task_may_act_only_as_its_own_native_service() {
        let native = Some(NativeService { task: Some("app".to_owned()) });
        let group = TaskGroup {
            services: vec![Service { native, ..Service::named("web", None) }, Service::named("plain", None)],
            tasks: ["app", "logs"].map(|name| Task::named(name, TaskDriver::Exec(ExecConfig::default()))).into(),
            ..TaskGroup::named("main")
        };
        let job = Arc::new(Job { id: JobId::new("blue", "shop"), groups: vec![group], ..Job::named("shop") });
        let alloc = alloc(1, &job, &node(1));
        let signer = Signer::create().unwrap().0;
        let key = SigningKey {
            id: signer.id().to_owned(),
            modulus: signer.modulus(),
            sealed_key: Vec::new(),
            created_at: Timestamp::NEVER,
            created_at_index: Index(1),
        };
        let id = alloc.id.to_string();
        let catalog = Catalog::from_image(CatalogImage {
            nodes: vec![Arc::new(node(1))],
            allocs: vec![Arc::new(alloc)],
            signing_keys: vec![key],
            ..CatalogImage::default()
        });
        let granted = |task: &str, name: &str| {
            let claims = serde_json::json!({ "aud": "nomadproject.io", "nomad_allocation_id": id, "nomad_task": task });
            let token = signer.sign(&claims.to_string()).unwrap();
            let callers = crate::auth::acl::Callers::new(&true.into(), "dc1", None);
            let caller = callers.holder(&catalog, Api::Consul, &token).unwrap();
            Some(service_key(&catalog, &caller, name)).filter(|key| may_act_as(&catalog, &caller, key))
        };
        assert_eq!([granted("app", "web"), granted("app", "web@blue")], [(); 2].map(|()| Some("web@blue".to_owned())));
        for (task, name) in [("logs", "web"), ("logs", "web@blue"), ("app", "plain"), ("app", "web@red"), ("app", "db")]
        {
            assert_eq!(granted(task, name), None, "{task} as {name}");
        }
        assert!(!may_act_as(&catalog, &Caller::anonymous(), "web"));
    }

    #[test]
    fn names_that_are_no_services_are_refused() {
        let catalog = Catalog::from_image(CatalogImage::default());
        for key in ["", "*", "_ingress", "_node.1", "_job.shop@blue", "a/svc/b", "web@", "web@default", "web@a/b", "é"]
        {
            assert_eq!(identity(&catalog, key, "dc1"), Err(LeafNameError::Service(key.to_owned())));
        }
        assert!(matches!(identity(&catalog, "web", "dc1/svc/db"), Err(LeafNameError::Datacenter(_))));
    }

    #[test]
    fn a_leaf_is_no_machines_certificate_whatever_its_name() {
        let authority = CertificateAuthority::create().unwrap();
        let key = KeyAndRequest::generate().unwrap();
        let service = identity(&Catalog::from_image(CatalogImage::default()), pki::SERVER_NAME, "dc1").unwrap();
        let pem = authority.sign_service(&key.request_pem, &service, Duration::from_secs(60)).unwrap();
        let leaf = Credentials::from_pem(&authority.certificate_pem(), &pem, &key.key_pem).unwrap().leaf;
        assert_eq!(pki::peer_role(&leaf), Err(pki::PeerError::NoIdentity));
        assert_eq!(pki::service_of(&leaf), Ok(service));
    }
}
