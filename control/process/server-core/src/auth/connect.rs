//! The service mesh's part on servers: certificates for services, and the rules between them.

use super::Pki;
use super::acl::Callers;
use super::ca::CaError;
use super::node_scope::live_alloc;
use super::revocation::{REVOKED, is_revoked};
use catalog::Catalog;
use mesh_config::ConfigEntries;
use model::mesh::identity::gateway_identity;
use model::service::balancing::enforces_intentions;
use model::{
    Allocation, ConnectRules, GatewayKind, INGRESS_IDENTITY, Node, NodeId, ServiceIdentity, is_reserved, namespace,
    node_identity,
};
use scalar::matches_glob;
use tonic::Status;
use wire::pb;

/// Signs a certificate for something that runs on the calling node. `gateways` is the setting `federation.gateways`.
pub async fn certify(
    pki: &Pki,
    gateways: &[String],
    node_id: NodeId,
    request: pb::CertifyRequest,
) -> Result<String, Status> {
    pki.replica.read_barrier().await?;
    let catalog = pki.replica.snapshot();
    let service = identity_of(&catalog, gateways, node_id, &request)?;
    pki.sign_service(&request.csr_pem, &service).await.map_err(|error| match error {
        CaError::Sign(error) => Status::invalid_argument(error.to_string()),
        error => error.into(),
    })
}

fn identity_of(
    catalog: &Catalog,
    gateways: &[String],
    node_id: NodeId,
    request: &pb::CertifyRequest,
) -> Result<ServiceIdentity, Status> {
    let node = catalog.nodes().get(node_id).ok_or_else(|| Status::permission_denied("node not found"))?;
    let key = permitted_key(catalog, gateways, node, request)?;
    let (namespace, service) = namespace::split(&key);
    let identity = ServiceIdentity {
        trust_domain: trust_domain(catalog),
        namespace: namespace.to_owned(),
        datacenter: node.datacenter.clone(),
        service: service.to_owned(),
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

/// The requested identity, if the node has a right to it. Services that are only registered at its agent give none: a
/// node could claim any name in that way.
fn permitted_key(
    catalog: &Catalog,
    gateways: &[String],
    node: &Node,
    request: &pb::CertifyRequest,
) -> Result<String, Status> {
    let pb::CertifyRequest { alloc_id, service, identity, .. } = request;
    if is_revoked(catalog, node.id) {
        return Err(Status::permission_denied(REVOKED));
    }
    let own = node_identity(node.id);
    if *identity == gateway_identity(&own) {
        return check_gateway(gateways, node).map(|()| identity.clone());
    }
    if (identity == INGRESS_IDENTITY || *identity == own) && redirects_to_mesh(catalog) {
        return Ok(identity.clone());
    }
    let alloc = live_alloc(catalog, node.id, alloc_id)?;
    let key = if identity.is_empty() { namespace::key(alloc.job_id().namespace(), service) } else { identity.into() };
    if may_use(catalog, node, alloc, &key) {
        return Ok(key.into_owned());
    }
    Err(Status::permission_denied(format!("allocation {} has no service `{key}` in the mesh", alloc.id)))
}

/// A gateway names the callers on whose behalf it connects, so no node becomes one just by saying so.
fn check_gateway(gateways: &[String], node: &Node) -> Result<(), Status> {
    let name = &node.name;
    let id = node.id.0.to_string();
    if node.gateway().is_none() {
        return Err(Status::permission_denied(format!("node `{name}` is no gateway; set `client.gateway.enabled`")));
    }
    // A node chooses its name, which must not match another node's id.
    let is_match = |entry: &String| *entry == id || (entry.parse::<NodeId>().is_err() && matches_glob(entry, name));
    if gateways.iter().any(is_match) {
        return Ok(());
    }
    Err(Status::permission_denied(format!(
        "node `{name}` is not allowed to be a gateway; add its name or its id {id} to `federation.gateways` on all servers"
    )))
}

/// Whether callers without a `connect` block need certificates. Through gateways they do, whatever the mesh's mode.
fn redirects_to_mesh(catalog: &Catalog) -> bool {
    catalog.routes_mesh() || catalog.nodes().iter().any(|node| node.gateway().is_some())
}

fn may_use(catalog: &Catalog, node: &Node, alloc: &Allocation, key: &str) -> bool {
    let Some(group) = alloc.task_group() else { return false };
    for service in &group.services {
        let has_proxy = service.connect.is_some() || service.gateway.is_some();
        if has_proxy && alloc.service_identity(node, service).as_deref() == Some(key) {
            return true;
        }
    }
    if alloc.identities(node).iter().any(|own| own == key) && redirects_to_mesh(catalog) {
        return true;
    }
    for (service, gateway) in group.gateways() {
        if gateway.kind == GatewayKind::Terminating
            && let Some(identity) = alloc.service_identity(node, service)
            && links(catalog, &identity, key)
        {
            return true;
        }
    }
    false
}

/// Whether the terminating gateway's config entry lets it answer for the service.
fn links(catalog: &Catalog, gateway: &str, service: &str) -> bool {
    let stored = catalog.mesh().config_entry(GatewayKind::Terminating.consul_kind(), gateway);
    let (entries, _) = ConfigEntries::from_stored(stored.map(|entry| entry.body.as_str()));
    let is_linked = entries.terminating_gateway(gateway).is_some_and(|entry| entry.link(service).is_some());
    // A wildcard must not reach the names of nodes and jobs.
    is_linked && !is_reserved(service) && catalog.services().vip(service).is_some()
}

/// A name that stays the cluster's own when its certificate authority is replaced.
pub fn trust_domain(catalog: &Catalog) -> String {
    let first_ca = catalog.cluster().first_certificate_der().map(pki::sha256);
    format!("{}.mesh", first_ca.map(|digest| hex::encode(&digest[..16])).unwrap_or_default())
}

/// Who may connect to whom. As in Consul, connections that no intention matches follow the ACLs' default policy.
pub fn rules(callers: &Callers, catalog: &Catalog) -> ConnectRules {
    ConnectRules::new(
        catalog.mesh().intentions().map(|intention| intention.rule()),
        !callers.enforcement(catalog).consul.denies_by_default(),
    )
}

/// The rules that nodes apply to connections to this service.
pub fn rules_of_service(callers: &Callers, catalog: &Catalog, service: &str) -> ConnectRules {
    if allows_unmatched(catalog, service) {
        return ConnectRules::new(catalog.mesh().intentions().map(|intention| intention.rule()), true);
    }
    rules(callers, catalog)
}

/// Whether the service has not asked for intentions, so that a caller that matches none is allowed. Outside the mesh, a
/// registered instance may have a proxy of its own, which asks Consul's API.
fn allows_unmatched(catalog: &Catalog, service: &str) -> bool {
    let is_encrypted = catalog.mesh().policy().stage(service).encrypts();
    let mut instances = catalog.services().instances_of(service).peekable();
    instances.peek().is_some()
        && instances.all(|instance| {
            let asks = instance.mesh_port().is_some() || enforces_intentions(&instance.meta);
            !asks && (is_encrypted || !instance.is_registered())
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixtures::{alloc, node};
    use cluster_state::{CatalogImage, MeshState};
    use model::{ConfigEntry, Connect, Gateway, Index, Job, JobId, Service, TaskGroup};
    use std::sync::Arc;

    #[test]
    fn a_node_gets_certificates_for_the_services_in_the_mesh_that_it_runs() {
        let plain = Service::named("plain", Some("9001"));
        let web = Service { connect: Some(Connect::default()), ..Service::named("web", Some("9002")) };
        let groups = vec![TaskGroup { services: vec![plain, web], ..TaskGroup::named("main") }];
        let job = Arc::new(Job { id: JobId::new("blue", "shop"), groups, ..Job::named("shop") });
        let hostile = Node { datacenter: "dc1/svc/admin".to_owned(), ..node(3) };
        let own = alloc(1, &job, &node(1));
        let others = alloc(2, &job, &node(2));
        let on_hostile = alloc(3, &job, &hostile);
        let ids = [&own, &others, &on_hostile].map(|alloc| alloc.id.0.as_bytes().to_vec());
        let catalog = Catalog::from_image(CatalogImage {
            nodes: [node(1), node(2), hostile].map(Arc::new).into(),
            allocs: [own, others, on_hostile].map(Arc::new).into(),
            ..CatalogImage::default()
        });
        let ask = |by: u128, alloc: usize, service: &str| {
            let alloc_id = ids[alloc].clone();
            let service = service.to_owned();
            let request = pb::CertifyRequest { alloc_id, service, ..Default::default() };
            identity_of(&catalog, &[], NodeId::from_random(by), &request).map(|identity| identity.uri())
        };
        assert_eq!(ask(1, 0, "web").unwrap(), "spiffe://.mesh/ns/blue/dc/dc1/svc/web");
        for (by, alloc, service) in [(1, 1, "web"), (1, 0, "plain"), (1, 0, "other"), (1, 0, ""), (4, 0, "web")] {
            assert!(ask(by, alloc, service).is_err(), "node {by}, allocation {alloc}, service {service:?}");
        }
        assert!(ask(3, 2, "web").unwrap_err().message().contains("datacenter"));
    }

    #[test]
    fn encryption_alone_does_not_bring_in_the_clusters_default() {
        let meta = [("mesh.intentions".to_owned(), "enforce".to_owned())].into();
        let services = vec![
            Service::named("plain", Some("9001")),
            Service::named("off", Some("9002")),
            Service { meta, ..Service::named("enforcing", Some("9003")) },
            Service { connect: Some(Connect::default()), ..Service::named("sidecar", Some("9004")) },
        ];
        let network = Some(model::Network::of(model::NetworkMode::Bridge, Vec::new()));
        let groups = vec![TaskGroup { services, network, ..TaskGroup::named("main") }];
        let job = Arc::new(Job { groups, ..Job::named("shop") });
        let port = |to: u16| model::AllocatedPort { label: to.to_string(), host_port: to, to, address: None };
        let address = Some([10, 64, 0, 2].into());
        let ports = (9001..=9004).map(port).collect();
        let alloc = Allocation { address, ports, ..alloc(1, &job, &node(1)) };
        let mut rollout = cluster_state::Rollout::default();
        rollout.stages.set(model::MeshScope::Cluster, Some(model::MtlsStage::Strict));
        rollout.stages.set(model::MeshScope::Service("off".to_owned()), Some(model::MtlsStage::Off));
        let catalog = Catalog::from_image(CatalogImage {
            nodes: vec![Arc::new(node(1))],
            instances_modified: vec![(alloc.id, Index(1))],
            allocs: vec![Arc::new(alloc)],
            mesh: MeshState { rollout: Arc::new(rollout), ..MeshState::default() },
            ..CatalogImage::default()
        });
        assert_eq!(catalog.services().instances().count(), 4);
        let found = ["plain", "off", "enforcing", "sidecar", "unknown"].map(|name| allows_unmatched(&catalog, name));
        assert_eq!(found, [true, true, false, false, false]);
    }

    #[test]
    fn only_configured_gateways_that_the_operator_allows_get_a_gateways_certificate() {
        let meta = [(model::node::topology::GATEWAY_PORT_KEY.to_owned(), "8443".to_owned())];
        let gateway = |id, name: &str| Node { name: name.to_owned(), meta: meta.clone().into(), ..node(id) };
        let id_of = |node| NodeId::from_random(node).0.to_string();
        let plain = Node { name: "gw-plain".to_owned(), ..node(5) };
        let nodes = [gateway(1, "gw-1"), gateway(2, "edge"), gateway(3, "other"), gateway(4, &id_of(2)), plain];
        let catalog = Catalog::from_image(CatalogImage { nodes: nodes.map(Arc::new).into(), ..Default::default() });
        let is_signed = |by: u128, of: u128| {
            let identity = gateway_identity(&node_identity(NodeId::from_random(of)));
            let request = pb::CertifyRequest { identity, ..Default::default() };
            identity_of(&catalog, &["gw-*".to_owned(), id_of(2)], NodeId::from_random(by), &request).is_ok()
        };
        assert_eq!([1, 2, 3, 4, 5].map(|node| is_signed(node, node)), [true, true, false, false, false]);
        assert!(!is_signed(1, 2));
    }

    #[test]
    fn with_transparent_mtls_a_node_gets_certificates_for_what_it_runs_and_no_others() {
        let job = |name: &str, services| {
            Arc::new(Job { groups: vec![TaskGroup { services, ..TaskGroup::named("main") }], ..Job::named(name) })
        };
        let gateway = Gateway { kind: GatewayKind::Terminating, entry: Default::default(), proxy: Default::default() };
        let gateway = Service { gateway: Some(Box::new(gateway)), ..Service::named("out", None) };
        let jobs = [job("shop", vec![Service::named("web", None)]), job("report", vec![]), job("out", vec![gateway])];
        let allocs: Vec<_> = (1..).zip(&jobs).map(|(id, job)| Arc::new(alloc(id, job, &node(1)))).collect();
        let body = r#"{"Kind": "terminating-gateway", "Name": "out", "Services": [{"Name": "*"}]}"#;
        let entry = ConfigEntry {
            kind: "terminating-gateway".to_owned(),
            name: "out".to_owned(),
            body: mesh_config::Entry::parse(body, None).unwrap().stored().to_owned(),
            created_at_index: Index(1),
            modified_at_index: Index(1),
        };
        let catalog = Catalog::from_image(CatalogImage {
            nodes: [node(1), node(2)].map(Arc::new).into(),
            allocs: allocs.clone(),
            vips: ["billing", "billing@blue", "_job.x"].map(|name| (name.to_owned(), [10, 43, 0, 1].into())).into(),
            mesh: MeshState { entries: [(entry.key(), Arc::new(entry))].into_iter().collect(), ..MeshState::default() },
            ..CatalogImage::default()
        });
        let is_signed = |by: u128, alloc: usize, identity: &str| {
            let alloc_id = allocs[alloc].id.0.as_bytes().to_vec();
            let identity = identity.to_owned();
            let request = pb::CertifyRequest { alloc_id, identity: identity.clone(), ..Default::default() };
            identity_of(&catalog, &[], NodeId::from_random(by), &request)
                .is_ok_and(|signed| signed.service_key() == identity)
        };
        let own = node_identity(NodeId::from_random(1));
        let other = node_identity(NodeId::from_random(2));
        for (alloc, identity) in
            [(0, "web"), (1, "_job.report"), (0, &own), (0, "_ingress"), (2, "out"), (2, "billing")]
        {
            assert!(is_signed(1, alloc, identity), "{identity}");
        }
        for (alloc, identity) in [
            (0, "web@blue"),
            (0, "_job.shop"),
            (1, "web"),
            (0, "billing"),
            (2, "billing@blue"),
            (2, "_job.x"),
            (2, &other),
        ] {
            assert!(!is_signed(1, alloc, identity), "{identity}");
        }
        assert!(!is_signed(2, 0, "web") && !is_signed(2, 2, "billing"), "the allocations are another node's");
    }
}
