//! Which names DNS reveals. DNS queries carry no token, so the agent's token for DNS applies, or else the rules for
//! anonymous access. The servers decide, and send the texts of the policies.

use acl::{Acl, Kind, Permission, Verb};
use agent_core::cluster::client::{Entries, Lookup, ServerClient};
use atomic_file::{Durability, PRIVATE};
use futures::future::BoxFuture;
use model::RoutingSnapshot;
use model::discovery::builtin::CONSUL;
use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};
use tokio::sync::watch;

/// `None` until a server has sent the policy.
pub type DnsAclWatch = watch::Receiver<Option<DnsAcl>>;

/// The names that DNS may reveal.
#[derive(Clone, Debug, PartialEq)]
pub enum DnsAcl {
    AllowAll,
    Policy(Acl),
    /// All but those that these rules deny.
    Denials(Acl),
}

/// The file with the rules by which the resolver answers, for an agent that starts while no server does.
#[derive(Clone, Debug)]
pub struct SavedDnsAcl(PathBuf);

impl SavedDnsAcl {
    pub fn in_data_dir(data_dir: &Path) -> Self {
        Self(data_dir.join("dns-rules.json"))
    }

    pub(crate) fn load(&self) -> io::Result<DnsAcl> {
        let rules: Option<Entries> = serde_json::from_slice(&fs::read(&self.0)?)?;
        Ok(DnsAcl::of(rules.as_ref()))
    }

    fn save(&self, rules: Option<&Entries>) {
        let bytes = serde_json::to_vec(&rules).map_err(io::Error::from);
        if let Err(error) = bytes.and_then(|bytes| atomic_file::write(&self.0, &bytes, PRIVATE, Durability::Unsynced)) {
            tracing::warn!(%error, path = %self.0.display(), "failed to save the rules for DNS");
            // Older rules might reveal more. This fails if there are none.
            let _ = fs::remove_file(&self.0);
        }
    }
}

/// Watches the rules of the current token.
pub fn watch_dns_acl(
    servers: ServerClient,
    mut token: watch::Receiver<Option<String>>,
    names: watch::Sender<Option<DnsAcl>>,
    saved: SavedDnsAcl,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let on_update = |found: Option<Entries>| {
            let fresh = Some(DnsAcl::of(found.as_ref()));
            if *names.borrow() != fresh {
                saved.save(found.as_ref());
                names.send_replace(fresh);
            }
        };
        loop {
            let lookup = Lookup::DnsRules(token.borrow_and_update().clone());
            tokio::select! {
                () = servers.follow(&lookup, on_update) => return,
                Ok(()) = token.changed() => {}
            }
        }
    })
}

/// Merges the policies. If one cannot be read, nothing is allowed, because it could contain a denial.
fn parse_rules(entries: &Entries) -> DnsAcl {
    let mut rights = Acl::default();
    for (key, text) in entries {
        let text = String::from_utf8_lossy(text);
        let part = match key.split('/').next() {
            Some("default") => {
                rights = rights.allowing_by_default();
                continue;
            }
            Some("consul") => acl::parse_consul_rules(&text),
            _ => acl::parse_policy(&text),
        };
        let Ok(part) = part else { return DnsAcl::Policy(Acl::default()) };
        rights.add(part);
    }
    if entries.contains_key("only-denied") { DnsAcl::Denials(rights) } else { DnsAcl::Policy(rights) }
}

impl DnsAcl {
    fn of(rules: Option<&Entries>) -> Self {
        rules.map_or(Self::AllowAll, parse_rules)
    }

    fn reveals(&self, permission: Permission<'_>) -> bool {
        match self {
            Self::AllowAll => true,
            Self::Policy(rights) => rights.may(permission),
            Self::Denials(rights) => !rights.denies(permission),
        }
    }

    pub fn filter<'a>(&self, routing: &'a RoutingSnapshot) -> Cow<'a, RoutingSnapshot> {
        if *self == Self::AllowAll {
            return Cow::Borrowed(routing);
        }
        let may = |name: &str| {
            self.reveals(Permission::Service { namespace: model::namespace::split(name).0, name, verb: Verb::Read })
        };
        let services = routing.services.iter().filter(|(name, _)| may(name));
        let imports = routing.federation.imports.values().filter(|import| may(&import.service));
        let imports = imports.map(|import| (import.key(), Arc::clone(import))).collect();
        let servers = if may(CONSUL) { Arc::clone(&routing.servers) } else { Arc::default() };
        let may = |name: &str| self.reveals(Permission::Resource { kind: Kind::Node, name, verb: Verb::Read });
        let nodes = routing.nodes.iter().filter(|node| may(&node.name));
        let external_nodes = routing.external_nodes.iter().filter(|(name, _)| may(name));
        Cow::Owned(RoutingSnapshot {
            external_nodes: external_nodes.map(|(name, node)| (name.clone(), Arc::clone(node))).collect(),
            services: services.map(|(name, service)| (name.clone(), Arc::clone(service))).collect(),
            nodes: nodes.cloned().collect(),
            servers,
            federation: model::federation::RoutedFederation { imports, ..routing.federation.clone() },
            ..routing.clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::RoutedService;

    fn parse_policy(rules: &[u8]) -> DnsAcl {
        parse_rules(&[("rules".to_owned(), rules.to_vec())].into())
    }

    #[test]
    fn external_nodes_need_the_right_to_read_nodes() {
        let node = |name: &str| model::ExternalNode { name: name.to_owned(), ..fixtures::external_node() };
        let external_nodes = ["db", "web"].into_iter().map(|name| (name.to_owned(), Arc::new(node(name)))).collect();
        let routing = RoutingSnapshot { external_nodes, ..RoutingSnapshot::default() };
        let acl = parse_policy(b"node_prefix \"w\" { policy = \"read\" }");
        assert_eq!(Vec::from_iter(acl.filter(&routing).external_nodes.keys().cloned()), ["web"]);
    }

    #[test]
    fn only_names_that_the_policy_allows_are_served() {
        let service = |name: &str| RoutedService::new(name, [10, 43, 0, 1], []);
        let services = RoutedService::by_name([service("db"), service("web")]);
        let routing = RoutingSnapshot { services, ..RoutingSnapshot::default() };
        let names = |acl: DnsAcl| -> Vec<String> { acl.filter(&routing).services.keys().cloned().collect() };
        assert_eq!(names(DnsAcl::AllowAll), ["db", "web"]);
        assert_eq!(names(parse_policy(b"service_prefix \"w\" { policy = \"read\" }")), ["web"]);
        assert!(names(parse_policy(b"servce")).is_empty());
        let entries = [("consul/0", "service \"db\" { policy = \"deny\" }"), ("default", "allow"), ("rules", "")];
        let entries = entries.map(|(key, text)| (key.to_owned(), text.as_bytes().to_vec())).into();
        assert_eq!(names(parse_rules(&entries)), ["web"]);

        let of_anonymous = |rules: &str| {
            let entries = [("rules", rules), ("only-denied", "")];
            names(parse_rules(&entries.map(|(key, text)| (key.to_owned(), text.as_bytes().to_vec())).into()))
        };
        assert_eq!(of_anonymous(r#"service "web" { policy = "read" }"#), ["db", "web"]);
        assert_eq!(of_anonymous(r#"service "db" { policy = "deny" }"#), ["web"]);
        assert!(of_anonymous(r#"namespace "default" { policy = "deny" }"#).is_empty());
        assert!(of_anonymous("servce").is_empty());
    }
}
