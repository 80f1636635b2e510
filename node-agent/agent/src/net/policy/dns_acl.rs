//! Which names DNS reveals. DNS queries carry no token, so the policy for anonymous access applies.
//! Without such a policy all names are public, because tasks use them to find each other.

use crate::cluster::client::{Entries, Lookup, ServerClient};
use acl::{Acl, Kind, Permission, Verb};
use model::RoutingSnapshot;
use std::borrow::Cow;
use std::sync::Arc;
use tokio::sync::watch;

/// `None` until a server has sent the policy.
pub type DnsAclWatch = watch::Receiver<Option<DnsAcl>>;

/// The names that DNS may reveal.
#[derive(Clone, Debug, PartialEq)]
pub enum DnsAcl {
    AllowAll,
    Policy(Acl),
}

/// Watches the servers' policy for anonymous access.
pub async fn watch_dns_acl(servers: ServerClient, names: watch::Sender<Option<DnsAcl>>) {
    let on_update = |found: Option<Entries>| {
        let rules = found.and_then(|mut entries| entries.remove("rules"));
        let fresh = Some(rules.map_or(DnsAcl::AllowAll, |rules| DnsAcl::Policy(parse_policy(&rules))));
        names.send_if_modified(|current| std::mem::replace(current, fresh.clone()) != fresh);
    };
    servers.follow(&Lookup::Anonymous, on_update).await;
}

/// Parses the policy. One that cannot be read allows nothing, because it could contain a denial.
fn parse_policy(rules: &[u8]) -> Acl {
    acl::parse_policy(&String::from_utf8_lossy(rules)).unwrap_or_default()
}

impl DnsAcl {
    pub fn filter<'a>(&self, routing: &'a RoutingSnapshot) -> Cow<'a, RoutingSnapshot> {
        let Self::Policy(rights) = self else { return Cow::Borrowed(routing) };
        let may = |name: &str| {
            rights.may(Permission::Service { namespace: model::namespace::split(name).0, name, verb: Verb::Read })
        };
        let services = routing.services.iter().filter(|(name, _)| may(name));
        let may = |name: &str| rights.may(Permission::Resource { kind: Kind::Node, name, verb: Verb::Read });
        let nodes = routing.nodes.iter().filter(|node| may(&node.name));
        let external_nodes = routing.external_nodes.iter().filter(|(name, _)| may(name));
        Cow::Owned(RoutingSnapshot {
            external_nodes: external_nodes.map(|(name, node)| (name.clone(), Arc::clone(node))).collect(),
            services: services.map(|(name, service)| (name.clone(), Arc::clone(service))).collect(),
            nodes: nodes.cloned().collect(),
            ..routing.clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::RoutedService;

    #[test]
    fn external_nodes_need_the_right_to_read_nodes() {
        let node = |name: &str| model::ExternalNode {
            name: name.to_owned(),
            address: "192.0.2.1".to_owned(),
            datacenter: "dc1".to_owned(),
            meta: Default::default(),
            tagged_addresses: Default::default(),
            created_at_index: model::Index(1),
            modified_at_index: model::Index(1),
        };
        let external_nodes = ["db", "web"].into_iter().map(|name| (name.to_owned(), Arc::new(node(name)))).collect();
        let routing = RoutingSnapshot { external_nodes, ..RoutingSnapshot::default() };
        let acl = DnsAcl::Policy(parse_policy(b"node_prefix \"w\" { policy = \"read\" }"));
        assert_eq!(Vec::from_iter(acl.filter(&routing).external_nodes.keys().cloned()), ["web"]);
    }

    #[test]
    fn only_names_that_the_policy_allows_are_served() {
        let service = |name: &str| RoutedService::new(name, [10, 43, 0, 1], []);
        let services = RoutedService::by_name([service("db"), service("web")]);
        let routing = RoutingSnapshot { services, ..RoutingSnapshot::default() };
        let names = |acl: DnsAcl| -> Vec<String> { acl.filter(&routing).services.keys().cloned().collect() };
        assert_eq!(names(DnsAcl::AllowAll), ["db", "web"]);
        assert_eq!(names(DnsAcl::Policy(parse_policy(b"service_prefix \"w\" { policy = \"read\" }"))), ["web"]);
        assert!(names(DnsAcl::Policy(parse_policy(b"servce"))).is_empty());
    }
}
