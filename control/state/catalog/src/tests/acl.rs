//! Tests of ACL tokens, policies and roles.

use super::fixtures::*;
use crate::Catalog;
use crate::features;
use cluster_state::acl::consul::{ConsulAclChange, ConsulPolicy, ConsulToken, Grants};
use cluster_state::acl::{AclChange, AclPolicy, AclRecords, AclRole, AclToken, TaskScope};
use cluster_state::{Command, Refusal, ServerRecord};
use model::acl::{AclSettings, ConsulAclMode};
use model::ids::PolicyId;
use model::{AccessorId, Index, RoleId, ServerId, Timestamp};

fn change(change: AclChange) -> Command {
    Command::ChangeAcl(change)
}

pub(super) fn token(number: u8, policies: &[&str]) -> AclToken {
    AclToken {
        is_management: policies.is_empty(),
        policies: policies.iter().map(|name| (*name).to_owned()).collect(),
        expires_at: Timestamp(7),
        ..AclToken::management(AccessorId::from_random(u128::from(number)), [number; 32], format!("t{number}"))
    }
}

pub(super) fn policy(name: &str) -> AclPolicy {
    let created_at_index = Index(0);
    let modified_at_index = Index(0);
    AclPolicy {
        name: name.to_owned(),
        description: String::new(),
        rules: "node { policy = \"read\" }".to_owned(),
        tasks: None,
        created_at_index,
        modified_at_index,
    }
}

fn refusal(log: &mut Log, requested: AclChange) -> String {
    match log.refused(change(requested)) {
        Refusal::StoreInvalid { reason, .. } => reason,
        other => other.to_string(),
    }
}

#[test]
fn tokens_keep_their_secret_and_kind_until_deleted() {
    let mut log = Log::ready();
    log.must(change(AclChange::Bootstrap(token(1, &[]))));
    assert!(refusal(&mut log, AclChange::Bootstrap(token(2, &[]))).contains("bootstrap already done"));
    log.must(change(AclChange::SetPolicy(policy("ops"))));
    log.must(change(AclChange::AddToken(token(2, &["ops"]))));
    let accessor = token(2, &[]).accessor;
    let edit = |policies: &[&str]| {
        let AclToken { policies, roles, .. } = token(2, policies);
        AclChange::UpdateToken { accessor, name: "new".to_owned(), policies, roles }
    };
    assert!(refusal(&mut log, edit(&[])).contains("requires at least one policy"));
    log.must(change(edit(&["ops"])));
    let found = log.state.acl().token_by_digest(&[2; 32]).unwrap();
    assert_eq!((found.name.as_str(), found.is_management, found.expires_at), ("new", false, Timestamp(7)));
    log.must(change(AclChange::DeleteTokens(vec![accessor])));
    assert!(log.state.acl().token_by_digest(&[2; 32]).is_none());
    assert!(refusal(&mut log, edit(&["ops"])).contains("ACL token not found"), "an edit brings none back");
    assert_eq!(Catalog::from_image(log.state.image()).image(), log.state.image());
}

#[test]
fn a_role_needs_policies_and_a_unique_name() {
    let mut log = Log::ready();
    log.must(change(AclChange::SetPolicy(policy("ops"))));
    let role = |number: u128, name: &str, policy: &str| {
        AclChange::SetRole(AclRole {
            id: RoleId::from_random(number),
            name: name.to_owned(),
            description: String::new(),
            policies: [policy.to_owned()].into(),
            created_at_index: Index(0),
            modified_at_index: Index(0),
        })
    };
    log.must(change(role(1, "team", "ops")));
    assert!(refusal(&mut log, role(2, "team", "ops")).contains("another role"));
    assert!(refusal(&mut log, role(2, "other", "no name")).contains("invalid name"));
    assert!(refusal(&mut log, role(2, "a b", "ops")).contains("invalid name"));
    log.must(change(role(1, "crew", "ops")));
    assert_eq!(log.state.acl().roles().map(|role| role.name.as_str()).collect::<Vec<_>>(), ["crew"]);
}

#[test]
fn a_task_scope_has_no_gaps() {
    let mut log = Log::ready();
    let of = |[namespace, job, group, task]: [&str; 4]| {
        let [namespace, job, group, task] = [namespace, job, group, task].map(str::to_owned);
        AclChange::SetPolicy(AclPolicy { tasks: Some(TaskScope { namespace, job, group, task }), ..policy("ops") })
    };
    log.must(change(of(["default", "web", "", ""])));
    log.must(change(of(["default", "web", "main", "api"])));
    for gap in [["", "web", "", ""], ["default", "", "main", ""], ["default", "web", "", "api"], [""; 4]] {
        assert!(refusal(&mut log, of(gap)).contains("incomplete job ACL"), "{gap:?}");
    }
    assert_eq!(Catalog::from_image(log.state.image()).image(), log.state.image());
}

#[test]
fn a_token_may_name_a_future_policy_from_its_feature_level_on() {
    let mut log = Log::ready();
    log.state.feature_level = features::ACL_TOKEN_DETAILS - 1;
    assert!(refusal(&mut log, AclChange::AddToken(token(1, &["ops"]))).contains("policy not found"));
    log.state.feature_level = features::ACL_TOKEN_DETAILS;
    log.must(change(AclChange::AddToken(token(1, &["ops"]))));
}

#[test]
fn retyping_a_token_keeps_its_secret_and_expiry() {
    let mut log = Log::ready();
    log.must(change(AclChange::AddToken(token(1, &["ops"]))));
    let retyped = AclToken { digest: [9; 32], expires_at: Timestamp::NEVER, ..token(1, &[]) };
    log.must(change(AclChange::RetypeToken(retyped)));
    let found = log.state.acl().token_by_digest(&[1; 32]).unwrap();
    assert_eq!((found.is_management, found.expires_at), (true, Timestamp(7)));
}

#[test]
fn consuls_records_are_apart_from_nomads_and_its_built_in_ones_stay() {
    let mut log = Log::ready();
    assert_eq!(log.state.image().acl, AclRecords::default(), "older servers read this snapshot");
    let team =
        ConsulPolicy { id: PolicyId::from_random(7), name: "ops".to_owned(), ..ConsulPolicy::global_management() };
    let grants = Grants { policies: vec![team.id], identities: Vec::new() };
    let first = ConsulToken { accessor: token(1, &[]).accessor, digest: [1; 32], grants, ..ConsulToken::anonymous() };
    let second = ConsulToken { accessor: token(2, &[]).accessor, ..first.clone() };
    log.must(change(AclChange::Bootstrap(token(1, &[]))));
    log.must(change(AclChange::SetPolicy(policy("ops"))));
    let added = AclChange::Consul(ConsulAclChange::AddToken(first.clone()));
    assert!(refusal(&mut log, added).contains("policy not found"));
    for accepted in [
        ConsulAclChange::SetPolicy(team.clone()),
        ConsulAclChange::Bootstrap(first.clone()),
        ConsulAclChange::UpdateToken(ConsulToken { accessor: ConsulToken::ANONYMOUS, ..first.clone() }),
    ] {
        log.must(change(AclChange::Consul(accepted)));
    }
    let without_rules = ConsulPolicy { rules: String::new(), ..ConsulPolicy::global_management() };
    let twin = ConsulPolicy { id: PolicyId::from_random(8), name: "OPS".to_owned(), ..team };
    for (refused, reason) in [
        (ConsulAclChange::Bootstrap(second.clone()), "no longer allowed"),
        (ConsulAclChange::AddToken(second), "already exists"),
        (ConsulAclChange::SetPolicy(twin), "another policy"),
        (ConsulAclChange::SetPolicy(without_rules), "built-in"),
        (ConsulAclChange::DeletePolicy(ConsulPolicy::GLOBAL_MANAGEMENT), "built-in"),
        (ConsulAclChange::DeleteTokens(vec![first.accessor, ConsulToken::ANONYMOUS]), "anonymous"),
    ] {
        assert!(refusal(&mut log, AclChange::Consul(refused)).contains(reason), "{reason}");
    }
    let restored = Catalog::from_image(log.state.image());
    assert_eq!(restored.image(), log.state.image());
    assert_eq!(restored.acl().consul_token_by_digest(&[1; 32]).unwrap().accessor, first.accessor);
    assert_eq!(restored.acl().consul_token(ConsulToken::ANONYMOUS).unwrap().grants, first.grants);
}

#[test]
fn a_published_setting_lasts_until_a_member_replaces_it() {
    let mut log = Log::ready();
    let before = Box::new(log.state.image());
    for id in [1, 2] {
        let rpc_address = ([192, 0, 2, id as u8], 4647).into();
        log.must(Command::UpsertServer(ServerRecord { id: ServerId(id), name: format!("s{id}"), rpc_address }));
    }
    let publish = |log: &mut Log, server, nomad, consul| {
        let server = ServerId(server);
        let settings = AclSettings { nomad, consul };
        log.must(change(AclChange::PublishSettings { server, settings }));
        assert!(log.state.has_acl_settings(server, settings));
        log.state.acl().published_settings().nomad
    };
    assert_eq!(publish(&mut log, 1, Some(true), None), Some(true));
    assert_eq!(publish(&mut log, 1, None, Some(ConsulAclMode::Allow)), Some(true), "only `consul agent` has started");
    assert_eq!(publish(&mut log, 2, Some(false), None), Some(true));
    log.must(Command::RemoveServer { id: ServerId(1) });
    log.must(Command::RestoreCatalog { image: before, evals: Vec::new() });
    assert_eq!(
        log.state.acl().published_settings(),
        AclSettings { nomad: Some(true), consul: Some(ConsulAclMode::Allow) }
    );
    assert_eq!(publish(&mut log, 2, Some(false), None), Some(false));
    assert_eq!(log.state.acl().published_settings().consul, Some(ConsulAclMode::Allow));
}

#[test]
fn a_restore_brings_back_no_deleted_token_but_those_that_another_restore_has_removed() {
    let names = |log: &Log| log.state.image().acl.tokens.into_iter().map(|token| token.name).collect::<Vec<_>>();
    let mut log = Log::running();
    log.must(change(AclChange::SetPolicy(policy("read"))));
    log.must(change(AclChange::Bootstrap(token(1, &[]))));
    log.must(change(AclChange::AddToken(token(2, &["read"]))));
    let first = super::restore(&log);
    log.must(change(AclChange::AddToken(token(3, &["read"]))));
    let second = super::restore(&log);
    log.must(change(AclChange::AddToken(token(4, &[]))));
    log.must(change(AclChange::DeleteTokens([1, 2].map(AccessorId::from_random).into())));

    log.must(first);
    assert_eq!(names(&log), ["t4"]);
    log.must(second);
    assert_eq!(names(&log), ["t3", "t4"]);
}
