//! The names in the mesh's certificates. Callers that are no service have reserved names, in the form of a service's
//! [`key()`]. No intention can name those, so only `*` matches them.

use crate::alloc::Allocation;
use crate::ids::{JobId, NodeId};
use crate::job::{Job, TaskGroup};
use crate::namespace::{DEFAULT, key, split};
use crate::node::Node;
use crate::service::Service;
use crate::service::connect::ANY;
use std::fmt::Write;

/// The HTTP ingress of any node.
pub const INGRESS_IDENTITY: &str = "_ingress";
/// Begins the name of the service that all members of a Compose network register.
pub const NETWORK_PREFIX: &str = "compose-network-";
const NODE_PREFIX: &str = "_node.";
const JOB_PREFIX: &str = "_job.";
const GATEWAY_SUFFIX: &str = ".gateway";

/// The identity of a node's own processes, and of programs that listen there without an allocation.
pub fn node_identity(id: NodeId) -> String {
    format!("{NODE_PREFIX}{}", id.0)
}

/// A node's second identity, if it is a gateway to other regions and networks. Its holder may name the callers on whose
/// behalf it connects.
pub fn gateway_identity(node_identity: &str) -> String {
    format!("{node_identity}{GATEWAY_SUFFIX}")
}

/// The [`node_identity`] that a [`gateway_identity`] was made of. `None` for all other identities.
pub fn node_of_gateway(identity: &str) -> Option<&str> {
    identity.strip_suffix(GATEWAY_SUFFIX).filter(|node| node.starts_with(NODE_PREFIX) && is_infrastructure(identity))
}

/// The identity of allocations without a service. Dispatched and periodic jobs share their parent's identity.
pub fn job_identity(job: &Job) -> String {
    let mut name = JOB_PREFIX.to_owned();
    for byte in job.parent.as_ref().unwrap_or(&job.id).name().bytes() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_') {
            name.push(char::from(byte));
        } else {
            // Writing to a string cannot fail.
            let _ = write!(name, ".{byte:02x}");
        }
    }
    key(job.id.namespace(), &name).into_owned()
}

/// The job that [`job_identity`] gives this identity.
pub fn job_of_identity(identity: &str) -> Option<JobId> {
    let (namespace, name) = split(identity);
    let mut parts = name.strip_prefix(JOB_PREFIX)?.split('.');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (escaped, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(escaped, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    Some(JobId::new(namespace, &String::from_utf8(bytes).ok()?))
}

/// Whether the identity is a node's or the ingress's. Intentions do not apply to those.
pub fn is_infrastructure(identity: &str) -> bool {
    let (namespace, name) = split(identity);
    namespace == DEFAULT && (name == INGRESS_IDENTITY || name.starts_with(NODE_PREFIX))
}

/// Whether no service may get a certificate for this name or key.
pub fn is_reserved(name: &str) -> bool {
    [INGRESS_IDENTITY, NODE_PREFIX, JOB_PREFIX].iter().any(|prefix| name.starts_with(prefix))
}

/// The identities by which a caller is judged. It may connect if one of them may.
///
/// These are all that it has, except for a Compose container that an intention denies by name: its networks and its other
/// names must not let it in. `intention` tells whether the intention with exactly this source and destination allows.
pub fn judged<'a, T: AsRef<str>>(
    identities: &'a [T],
    destination: &str,
    intention: impl Fn(&str, &str) -> Option<bool>,
) -> &'a [T] {
    if !identities.iter().any(|identity| identity.as_ref().starts_with(NETWORK_PREFIX)) {
        return identities;
    }
    for identity in identities {
        let name = identity.as_ref();
        let allows = intention(name, destination).or_else(|| intention(name, ANY));
        if allows == Some(false) && !name.starts_with(NETWORK_PREFIX) {
            return std::slice::from_ref(identity);
        }
    }
    identities
}

impl Allocation {
    /// The keys of the allocation's services in the order of the job, or else its job's identity. Never empty.
    pub fn identities(&self, node: &Node) -> Vec<String> {
        let mut identities = Vec::new();
        let services = self.task_group().into_iter().flat_map(TaskGroup::all_services);
        for identity in services.filter_map(|service| self.service_identity(node, service)) {
            if !identities.contains(&identity) {
                identities.push(identity);
            }
        }
        if identities.is_empty() {
            identities.push(job_identity(&self.job));
        }
        identities
    }

    /// The service's [`key()`]. `None` if references in its name resolve to none, or to a reserved one.
    pub fn service_identity(&self, node: &Node, service: &Service) -> Option<String> {
        let name = self.service_name(node, service).filter(|name| !is_reserved(name))?;
        Some(key(self.job_id().namespace(), &name).into_owned())
    }
}

/// A service as certificates name it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceIdentity {
    /// Differs between clusters.
    pub trust_domain: String,
    pub namespace: String,
    pub datacenter: String,
    pub service: String,
}

impl ServiceIdentity {
    /// The SPIFFE id, in Consul's format.
    pub fn uri(&self) -> String {
        let Self { trust_domain, namespace, datacenter, service } = self;
        format!("spiffe://{trust_domain}/ns/{namespace}/dc/{datacenter}/svc/{service}")
    }

    pub fn parse(uri: &str) -> Option<Self> {
        let parts: Vec<&str> = uri.strip_prefix("spiffe://")?.split('/').collect();
        let [trust_domain, "ns", namespace, "dc", datacenter, "svc", service] = parts[..] else { return None };
        let is_complete = [trust_domain, namespace, datacenter, service].iter().all(|part| !part.is_empty());
        is_complete.then(|| Self {
            trust_domain: trust_domain.to_owned(),
            namespace: namespace.to_owned(),
            datacenter: datacenter.to_owned(),
            service: service.to_owned(),
        })
    }

    /// The service's [`key()`].
    pub fn service_key(&self) -> String {
        key(&self.namespace, &self.service).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jobs_name_cannot_forge_another_identity() {
        let of = |namespace, name| job_identity(&Job { id: JobId::new(namespace, name), ..Job::named(name) });
        assert_eq!([of("default", "report"), of("blue", "report")], ["_job.report", "_job.report@blue"]);
        assert_eq!(of("default", "a/svc/db@blue"), "_job.a.2fsvc.2fdb.40blue");
        assert_eq!(job_of_identity(&of("blue", ".a/é")), Some(JobId::new("blue", ".a/é")));
        assert_ne!(of("default", "a.2f"), of("default", "a/"));
        assert!(is_reserved(&of("blue", "report")) && !is_infrastructure(&of("default", "report")));
    }

    #[test]
    fn only_nodes_and_the_ingress_are_infrastructure() {
        assert!(is_infrastructure(&node_identity(NodeId::from_random(1))) && is_infrastructure(INGRESS_IDENTITY));
        assert!(!["ingress", "_ingress@blue", "_ingress2", "_node.1@blue"].into_iter().any(is_infrastructure));
    }

    #[test]
    fn no_service_or_job_can_pass_for_a_gateway() {
        let node = node_identity(NodeId::from_random(1));
        assert_eq!(node_of_gateway(&gateway_identity(&node)), Some(node.as_str()));
        for other in [&node, "web.gateway", "_job.a.gateway", "_node.1@blue.gateway", "eu/_node.1.gateway"] {
            assert_eq!(node_of_gateway(other), None, "{other}");
        }
    }

    #[test]
    fn an_identity_round_trips_through_its_uri() {
        let identity = ServiceIdentity {
            trust_domain: "0a1b.mesh".to_owned(),
            namespace: "blue".to_owned(),
            datacenter: "dc1".to_owned(),
            service: "web".to_owned(),
        };
        assert_eq!(identity.uri(), "spiffe://0a1b.mesh/ns/blue/dc/dc1/svc/web");
        assert_eq!(ServiceIdentity::parse(&identity.uri()), Some(identity.clone()));
        assert_eq!(identity.service_key(), "web@blue");
        let forged = ServiceIdentity { datacenter: "x/svc/admin".to_owned(), ..identity };
        for uri in
            [forged.uri().as_str(), "spiffe://a/ns/b/dc/c/svc/", "mesh://agent/1", "spiffe://a/ns/b/dc/c/svc/d/e"]
        {
            assert_eq!(ServiceIdentity::parse(uri), None, "{uri}");
        }
    }
}
