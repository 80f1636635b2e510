//! Tests of check-and-set.

use super::fixtures::Log;
use super::{acl, intentions, namespaces, regions};
use cluster_state::acl::{AclChange, AclRole, AclToken};
use cluster_state::{Command, FEATURE_LEVEL, LinkChange, Namespace, NodePool, PoolChange, Quota, QuotaChange, Refusal};
use model::{Index, RoleId};

#[test]
fn a_stale_cas_index_changes_nothing() {
    let mut log = Log::ready();
    let describe = |description: &str| {
        namespaces::set(Namespace { description: description.to_owned(), ..Namespace::named("dev") })
    };
    let made = log.must(describe("new").with_cas(Some(Index(0)))).index;
    log.refused(describe("also new").with_cas(Some(Index(0))));
    let theirs = log.must(describe("theirs").with_cas(Some(made))).index;
    let refusal = log.refused(describe("mine").with_cas(Some(made)));
    assert_eq!(refusal, Refusal::CasMismatch { name: "dev".to_owned(), expected: made, current: theirs });
    log.must(describe("mine").with_cas(None));
    log.refused(Command::SetFeatureLevel { level: FEATURE_LEVEL }.with_cas(Some(Index(0))));
}

#[test]
fn every_configurable_object_supports_cas() {
    let mut log = Log::ready();
    let name = || "a".to_owned();
    let role = AclRole {
        id: RoleId::from_random(1),
        name: name(),
        description: String::new(),
        policies: [name()].into(),
        created_at_index: Index(0),
        modified_at_index: Index(0),
    };
    let changes = [
        Command::ChangeQuota(QuotaChange::Set(Quota { name: name(), ..Quota::default() })),
        Command::ChangePool(PoolChange::Set(NodePool::named("a"))),
        intentions::set("web", "db", true),
        Command::ChangeAcl(AclChange::SetPolicy(acl::policy("a"))),
        Command::ChangeAcl(AclChange::SetRole(role)),
    ];
    for change in changes {
        let changed = log.must(change.clone().with_cas(Some(Index(0)))).index;
        log.refused(change.clone().with_cas(Some(Index(0))));
        log.must(change.with_cas(Some(changed)));
    }
    let AclToken { accessor, policies, roles, .. } = acl::token(1, &["a"]);
    let made = [
        Command::ChangeAcl(AclChange::AddToken(acl::token(1, &["a"]))),
        Command::ChangeLink(LinkChange::Add(regions::link(1, "us"))),
    ];
    let edited = [
        Command::ChangeAcl(AclChange::UpdateToken { accessor, name: name(), policies, roles }),
        Command::ChangeLink(LinkChange::Update(regions::link(1, "us"))),
    ];
    for (made, edited) in made.into_iter().zip(edited) {
        let made = log.must(made).index;
        log.must(edited.clone().with_cas(Some(made)));
        log.refused(edited.with_cas(Some(made)));
    }
}

#[test]
fn of_two_scale_requests_for_the_same_index_the_second_is_refused() {
    let mut log = Log::running();
    let enforce_index = log.state.jobs().indices(&super::job_id("web")).map(|indices| indices.job_modified);
    let [first, second] = [2, 3].map(|count| {
        let event = cluster_state::ScalingEvent {
            group: "main".to_owned(),
            count: Some(count),
            previous_count: 0,
            message: String::new(),
            is_error: false,
            meta: String::new(),
            eval_id: None,
            at: model::Timestamp::NEVER,
            index: log.state.index(),
        };
        Command::ScaleJob { job_id: super::job_id("web"), event, eval: log.new_eval("web"), enforce_index }
    });
    log.must(first);
    assert!(matches!(log.refused(second), cluster_state::Refusal::JobIndexConflict { .. }));
}
