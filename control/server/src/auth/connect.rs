//! The service mesh's part on servers: certificates for services, and the rules between them.

use super::acl::Callers;
use super::node_scope::live_alloc;
use super::{Pki, ca};
use crate::util::hex;
use catalog::Catalog;
use model::{ConnectRules, NodeId, ServiceIdentity};
use std::time::Duration;
use tonic::Status;
use wire::pb;

/// How long a service's certificate is valid at most: a revoked node keeps those that it has.
const VALIDITY_MAX: Duration = Duration::from_secs(24 * 3600);

/// Signs a certificate for a service of an allocation that runs on the calling node.
pub(crate) async fn certify(pki: &Pki, node_id: NodeId, request: pb::CertifyRequest) -> Result<String, Status> {
    pki.replica.read_barrier().await?;
    let catalog = pki.replica.snapshot();
    let service = identity_of(&catalog, node_id, &request)?;
    let authority = pki.authority().await?;
    let validity = pki.certificate_validity().min(VALIDITY_MAX);
    let signed = authority.sign_service(&request.csr_pem, &service, validity);
    signed.map_err(|error| Status::invalid_argument(error.to_string()))
}

fn identity_of(catalog: &Catalog, node_id: NodeId, request: &pb::CertifyRequest) -> Result<ServiceIdentity, Status> {
    let alloc = live_alloc(catalog, node_id, &request.alloc_id)?;
    let mut connected = alloc.task_group().into_iter().flat_map(|group| group.connect_services());
    if !connected.any(|(service, ..)| service.name == request.service) {
        let reason = format!("allocation {} has no service `{}` with `connect`", alloc.id, request.service);
        return Err(Status::permission_denied(reason));
    }
    let node = catalog.node(node_id).ok_or_else(|| Status::permission_denied("node not found"))?;
    let identity = ServiceIdentity {
        trust_domain: trust_domain(catalog),
        namespace: alloc.job_id().namespace().to_owned(),
        datacenter: node.datacenter.clone(),
        service: request.service.clone(),
    };
    // Nodes choose their datacenter's name, so it must not be able to forge another identity with it.
    let round_trips = identity.uri().is_ascii() && ServiceIdentity::parse(&identity.uri()).as_ref() == Some(&identity);
    round_trips.then_some(identity).ok_or_else(|| {
        let datacenter = &node.datacenter;
        Status::failed_precondition(format!(
            "datacenter `{datacenter}` is not valid in a certificate; rename it in the nodes' configuration, \
             using letters, digits and `-`"
        ))
    })
}

/// A name that stays the cluster's own when its certificate authority is replaced.
fn trust_domain(catalog: &Catalog) -> String {
    let first_ca = catalog.bootstrap_record().map(|bootstrap| ca::digest(&bootstrap.authority));
    format!("{}.mesh", first_ca.map(|digest| hex(&digest[..16])).unwrap_or_default())
}

/// Who may connect to whom. Connections that no intention matches are allowed only where access control is off, as in
/// Consul.
pub fn rules(callers: &Callers, catalog: &Catalog) -> ConnectRules {
    ConnectRules::new(catalog.intentions().map(AsRef::as_ref), !callers.is_acl_enabled())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixtures::{alloc, node};
    use model::{CatalogImage, Connect, Job, JobId, Node, Service, TaskGroup};
    use std::sync::Arc;

    #[test]
    fn a_node_gets_certificates_for_the_services_in_the_mesh_that_it_runs() {
        let plain = Service::named("plain", Some("9001"));
        let web = Service { connect: Some(Connect::default()), ..Service::named("web", Some("9002")) };
        let groups = vec![TaskGroup { services: vec![plain, web], ..TaskGroup::named("main") }];
        let job = Arc::new(Job { id: JobId::new("blue", "shop"), groups, ..Job::named("shop") });
        let hostile = Node { datacenter: "dc1/svc/admin".to_owned(), ..node(3) };
        let (own, others, on_hostile) = (alloc(1, &job, &node(1)), alloc(2, &job, &node(2)), alloc(3, &job, &hostile));
        let ids = [&own, &others, &on_hostile].map(|alloc| alloc.id.0.as_bytes().to_vec());
        let catalog = Catalog::from_image(CatalogImage {
            nodes: [node(1), node(2), hostile].map(Arc::new).into(),
            allocs: [own, others, on_hostile].map(Arc::new).into(),
            ..CatalogImage::default()
        });
        let ask = |by: u128, alloc: usize, service: &str| {
            let (alloc_id, service) = (ids[alloc].clone(), service.to_owned());
            let request = pb::CertifyRequest { alloc_id, service, csr_pem: String::new() };
            identity_of(&catalog, NodeId::from_random(by), &request).map(|identity| identity.uri())
        };
        assert_eq!(ask(1, 0, "web").unwrap(), "spiffe://.mesh/ns/blue/dc/dc1/svc/web");
        for (by, alloc, service) in [(1, 1, "web"), (1, 0, "plain"), (1, 0, "other"), (1, 0, ""), (4, 0, "web")] {
            assert!(ask(by, alloc, service).is_err(), "node {by}, allocation {alloc}, service {service:?}");
        }
        assert!(ask(3, 2, "web").unwrap_err().message().contains("datacenter"));
    }
}
