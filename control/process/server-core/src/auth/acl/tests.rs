//! Tests of who a secret stands for, and of what each API lets it do.

use super::*;
use acl::{Capability, Kind, Verb};
use cluster_state::CatalogImage;
use cluster_state::acl::consul::{ConsulAclRecords, ConsulPolicy, ConsulRole, Grants, Identity, IdentityKind};
use cluster_state::acl::{AclRecords, AclRole};
use model::ids::PolicyId;
use model::{AccessorId, RoleId, ServerId};

const JOBS: Permission<'_> = Permission::Namespace { namespace: "default", capability: Capability::ReadJob };
const NODES: Permission<'_> = Permission::Resource { kind: Kind::Node, name: "", verb: Verb::Read };
const KEY: Permission<'_> = Permission::Resource { kind: Kind::Key, name: "app", verb: Verb::Read };
const WEB: Permission<'_> = Permission::Service { namespace: "default", name: "web", verb: Verb::Read };
const READ_KEYS: &str = "key_prefix \"\" { policy = \"read\" }\n";

fn callers(nomad: Option<bool>, consul: Option<ConsulAclMode>) -> Callers {
    Callers::new(&AclConfig { nomad, consul, ..AclConfig::default() }, "dc1", None)
}

fn policy(name: &str, rules: &str) -> AclPolicy {
    AclPolicy {
        name: name.to_owned(),
        description: String::new(),
        rules: rules.to_owned(),
        tasks: None,
        created_at_index: Index(1),
        modified_at_index: Index(1),
    }
}

fn token(secret: &str, policies: &[&str], roles: &[RoleId]) -> AclToken {
    let accessor = AccessorId::from_random(secret.len() as u128);
    AclToken {
        is_management: policies.is_empty() && roles.is_empty(),
        policies: policies.iter().map(|name| (*name).to_owned()).collect(),
        roles: roles.iter().copied().collect(),
        ..AclToken::management(accessor, pki::sha256(secret.as_bytes()), secret.to_owned())
    }
}

fn consul_token(secret: &str, grants: Grants) -> ConsulToken {
    let accessor = AccessorId::from_random(secret.len() as u128);
    ConsulToken { accessor, digest: pki::sha256(secret.as_bytes()), grants, ..ConsulToken::anonymous() }
}

fn consul_policy(number: u128, rules: &str, datacenters: &[&str]) -> ConsulPolicy {
    ConsulPolicy {
        id: PolicyId::from_random(number),
        rules: rules.to_owned(),
        datacenters: datacenters.iter().map(|name| (*name).to_owned()).collect(),
        ..ConsulPolicy::global_management()
    }
}

fn catalog(index: u64, acl: AclRecords) -> Catalog {
    let tables = vec![(Table::Access, Index(index))];
    Catalog::from_image(CatalogImage {
        acl,
        tables,
        feature_level: cluster_state::FEATURE_LEVEL,
        ..CatalogImage::default()
    })
}

fn of_nomad(tokens: Vec<AclToken>, policies: Vec<AclPolicy>, roles: Vec<AclRole>) -> AclRecords {
    AclRecords { tokens, policies, roles, ..AclRecords::default() }
}

#[test]
fn a_token_has_the_current_rights_of_its_policies_and_roles() {
    let callers = callers(Some(true), None);
    let id = RoleId::from_random(1);
    let role = AclRole {
        id,
        name: "r".to_owned(),
        description: String::new(),
        policies: ["nodes".to_owned()].into(),
        created_at_index: Index(1),
        modified_at_index: Index(1),
    };
    let policies =
        || vec![policy("jobs", "namespace \"*\" { policy = \"read\" }"), policy("nodes", "node { policy = \"read\" }")];
    let tokens = || vec![token("a", &["jobs", "future"], &[id]), token("bb", &[], &[])];
    let first = catalog(1, of_nomad(tokens(), policies(), vec![role]));
    let find = |catalog: &Catalog, secret: &str| callers.find(catalog, Api::Nomad, Some(secret));
    let caller = find(&first, "a").expect("it is known");
    assert!(caller.may(JOBS) && caller.may(NODES) && !caller.may(Permission::Management));
    assert!(find(&first, "bb").expect("it is known").may(Permission::Management));
    assert_eq!(find(&first, "x"), Err(TokenError::Unknown));
    assert_eq!(find(&first, &"x".repeat(1 << 20)), Err(TokenError::Unknown));
    let without_role = catalog(2, of_nomad(tokens(), policies(), vec![]));
    assert!(!find(&without_role, "a").expect("it is known").may(NODES));
    assert_eq!(find(&catalog(3, of_nomad(vec![], policies(), vec![])), "a"), Err(TokenError::Unknown));
}

#[test]
fn without_a_token_the_anonymous_policy_counts() {
    let may = |is_enabled, policies| {
        let catalog = catalog(1, of_nomad(vec![], policies, vec![]));
        callers(Some(is_enabled), None).find(&catalog, Api::Nomad, None).expect("nobody").may(NODES)
    };
    assert!(!may(true, vec![]));
    assert!(may(true, vec![policy("anonymous", "node { policy = \"read\" }")]));
    assert!(may(false, vec![]));
}

#[test]
fn an_expired_token_is_refused_before_it_is_deleted() {
    let old = AclToken { expires_at: Timestamp(5), ..token("a", &[], &[]) };
    let tokens = vec![ConsulToken { expires_at: Timestamp(5), ..consul_token("bb", Grants::global_management()) }];
    let consul = ConsulAclRecords { tokens, ..ConsulAclRecords::default() };
    let catalog = catalog(1, AclRecords { consul, ..of_nomad(vec![old], vec![], vec![]) });
    for secret in ["a", "bb"] {
        assert_eq!(callers(Some(true), None).find(&catalog, Api::Consul, Some(secret)), Err(TokenError::Expired));
    }
}

#[test]
fn nomads_rules_count_on_consuls_api_only_while_that_has_no_setting_of_its_own() {
    let rules = format!("namespace \"*\" {{ policy = \"read\" }}\nnode {{ policy = \"read\" }}\n{READ_KEYS}");
    let records = of_nomad(vec![token("a", &["anonymous"], &[])], vec![policy("anonymous", &rules)], vec![]);
    let catalog = catalog(1, records);
    for (mode, expected) in [(ConsulAclMode::Shared, [true; 3]), (ConsulAclMode::Deny, [false, false, true])] {
        for secret in [None, Some("a")] {
            let caller = callers(Some(true), Some(mode)).find(&catalog, Api::Consul, secret).expect("known");
            assert_eq!([WEB, NODES, KEY].map(|ask| caller.may(ask)), expected, "{mode:?} {secret:?}");
        }
    }
}

#[test]
fn consuls_tokens_have_their_policies_roles_and_identities_only_on_consuls_api() {
    let policies = vec![
        consul_policy(1, READ_KEYS, &["dc1"]),
        consul_policy(2, "key \"app\" { policy = \"deny\" }", &["dc2"]),
        consul_policy(3, "key \"app\" { policy = \"deny\" }", &[]),
    ];
    let grants = |policies: Vec<PolicyId>| Grants { policies, identities: Vec::new() };
    let identity = Identity { kind: IdentityKind::Service, name: "db".to_owned(), datacenters: Vec::new() };
    let role = ConsulRole {
        id: RoleId::from_random(1),
        name: "db".to_owned(),
        description: String::new(),
        grants: Grants { identities: vec![identity], ..Grants::default() },
        created_at_index: Index(1),
        modified_at_index: Index(1),
    };
    let tokens = vec![
        ConsulToken { roles: vec![role.id], ..consul_token("a", grants(vec![policies[0].id, policies[1].id])) },
        consul_token("bb", Grants::global_management()),
        consul_token("ccc", grants(vec![ConsulPolicy::GLOBAL_MANAGEMENT, policies[2].id])),
    ];
    let consul = ConsulAclRecords { tokens, policies, roles: vec![role], bootstrapped_at: Index(1) };
    let catalog = catalog(1, AclRecords { consul, ..AclRecords::default() });
    let callers = callers(Some(true), Some(ConsulAclMode::Deny));
    let write = |name| Permission::Service { namespace: "default", name, verb: Verb::Write };
    for (secret, expected) in [("a", [true, true, false]), ("bb", [true; 3]), ("ccc", [false, true, true])] {
        let caller = callers.find(&catalog, Api::Consul, Some(secret)).expect("known");
        assert_eq!([KEY, write("db"), write("web")].map(|ask| caller.may(ask)), expected, "{secret}");
        assert_eq!(callers.find(&catalog, Api::Nomad, Some(secret)), Err(TokenError::Unknown));
    }
}

#[test]
fn a_server_without_a_setting_follows_the_strictest_other() {
    use ConsulAclMode::{Allow, Deny, Disabled, Shared};
    let enforcement = |nomad, consul, published: &[AclSettings]| {
        let settings = (1..).map(ServerId).zip(published.iter().copied()).collect();
        let found = callers(nomad, consul).enforcement(&catalog(1, AclRecords { settings, ..AclRecords::default() }));
        (found.is_enabled(Api::Nomad), found.guards_cluster(Api::Nomad), found.consul)
    };
    let nomad = |is_enabled| AclSettings { nomad: Some(is_enabled), consul: None };
    let consul = |mode| AclSettings { nomad: None, consul: Some(mode) };
    assert_eq!(enforcement(None, Some(Disabled), &[nomad(false), nomad(true)]), (true, true, Disabled));
    assert_eq!(enforcement(None, Some(Deny), &[nomad(false)]), (false, false, Deny));
    assert_eq!(enforcement(None, Some(Disabled), &[]), (true, false, Disabled), "Nomad's API is unused");
    assert_eq!(enforcement(Some(false), None, &[consul(Allow), consul(Deny), nomad(true)]), (false, false, Deny));
    assert_eq!(enforcement(Some(true), None, &[consul(Disabled)]), (true, true, Disabled));
    assert_eq!(enforcement(Some(true), None, &[]), (true, true, Shared));
    assert_eq!(enforcement(Some(false), None, &[]), (false, false, Disabled));
    let among_older_servers = callers(None, Some(Disabled)).enforcement(&Catalog::default());
    assert!(among_older_servers.guards_cluster(Api::Nomad));
}

#[test]
fn dns_follows_the_mode_of_consuls_api() {
    let reveals = |mode, policies, secret| {
        let tokens = vec![consul_token("dns", Grants::global_management())];
        let consul = ConsulAclRecords { tokens, ..ConsulAclRecords::default() };
        let catalog = catalog(1, AclRecords { consul, ..of_nomad(vec![], policies, vec![]) });
        let rules = callers(Some(true), Some(mode)).dns_rules(&catalog, secret);
        rules.is_none_or(
            |rules| if rules.hides_only_denied { !rules.to_acl().denies(WEB) } else { rules.to_acl().may(WEB) },
        )
    };
    let anonymous = || vec![policy("anonymous", READ_KEYS)];
    assert!(reveals(ConsulAclMode::Shared, vec![], None) && reveals(ConsulAclMode::Shared, anonymous(), None));
    let hiding = vec![policy("anonymous", r#"service_prefix "" { policy = "deny" }"#)];
    assert!(!reveals(ConsulAclMode::Shared, hiding, None));
    assert!(reveals(ConsulAclMode::Disabled, anonymous(), None) && reveals(ConsulAclMode::Allow, anonymous(), None));
    assert!(!reveals(ConsulAclMode::Deny, vec![], None) && reveals(ConsulAclMode::Deny, vec![], Some("dns")));
    assert!(!reveals(ConsulAclMode::Allow, vec![], Some("deleted")));
}
