//! Tests of ACL tokens, policies and roles.

use super::fixtures::*;
use crate::Catalog;
use model::acl::{AclChange, AclPolicy, AclRole, AclToken, TaskScope};
use model::{AccessorId, Command, Index, Refusal, RoleId, Timestamp};

fn change(change: AclChange) -> Command {
    Command::ChangeAcl(change)
}

pub(super) fn token(number: u8, policies: &[&str]) -> AclToken {
    AclToken {
        accessor: AccessorId::from_random(u128::from(number)),
        digest: [number; 32],
        name: format!("t{number}"),
        is_management: policies.is_empty(),
        is_global: false,
        policies: policies.iter().map(|name| (*name).to_owned()).collect(),
        roles: [].into(),
        created_at: Timestamp::NEVER,
        expires_at: Timestamp(7),
        created_at_index: Index(0),
        modified_at_index: Index(0),
    }
}

pub(super) fn policy(name: &str) -> AclPolicy {
    let (created_at_index, modified_at_index) = (Index(0), Index(0));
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
    assert!(refusal(&mut log, AclChange::AddToken(token(2, &["ops"]))).contains("policy not found"));
    log.must(change(AclChange::SetPolicy(policy("ops"))));
    log.must(change(AclChange::AddToken(token(2, &["ops"]))));
    let accessor = token(2, &[]).accessor;
    let edit = |policies: &[&str]| {
        let AclToken { policies, roles, .. } = token(2, policies);
        AclChange::UpdateToken { accessor, name: "new".to_owned(), policies, roles }
    };
    assert!(refusal(&mut log, edit(&[])).contains("requires at least one policy"));
    log.must(change(edit(&["ops"])));
    let found = log.state.acl_token_by_digest(&[2; 32]).unwrap();
    assert_eq!((found.name.as_str(), found.is_management, found.expires_at), ("new", false, Timestamp(7)));
    log.must(change(AclChange::DeleteTokens(vec![accessor])));
    assert!(log.state.acl_token_by_digest(&[2; 32]).is_none());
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
    assert!(refusal(&mut log, role(2, "other", "none")).contains("policy not found"));
    assert!(refusal(&mut log, role(2, "a b", "ops")).contains("invalid name"));
    log.must(change(role(1, "crew", "ops")));
    assert_eq!(log.state.acl_roles().map(|role| role.name.as_str()).collect::<Vec<_>>(), ["crew"]);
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
