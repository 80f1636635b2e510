//! Tests of copying from an authoritative region, with one catalog for each side.

use super::acl::{policy, token};
use super::fixtures::*;
use crate::Catalog;
use cluster_state::acl::consul::{ConsulAclChange, ConsulToken, Grants};
use cluster_state::acl::replication::{ReplicatedEdit, ReplicatedKey, ReplicatedObject, ReplicationChange};
use cluster_state::acl::{AclChange, AclPolicy, AclRole, AclToken};
use cluster_state::{Command, Namespace, NamespaceChange};
use model::{AccessorId, Index, RoleId};
use std::collections::BTreeMap;

struct Pair {
    source: Log,
    replica: Log,
    sent: Catalog,
    wanted: BTreeMap<ReplicatedKey, ReplicatedObject>,
}

impl Pair {
    fn new() -> Self {
        Self { source: Log::ready(), replica: Log::ready(), sent: Catalog::default(), wanted: BTreeMap::new() }
    }

    /// Copies what has changed, and returns the conflicts.
    fn sync(&mut self) -> Vec<String> {
        for edit in self.source.state.replicated_edits_since(&self.sent) {
            match edit {
                ReplicatedEdit::Set(object) => drop(self.wanted.insert(object.key(), object)),
                ReplicatedEdit::Remove(key) => drop(self.wanted.remove(&key)),
            }
        }
        self.sent = self.source.state.clone();
        let edits = self.replica.state.plan_replication(&self.wanted).edits;
        self.replica.must(replicate(ReplicationChange::Copy { region: "us".to_owned(), edits }));
        self.replica.state = Catalog::from_image(self.replica.state.image());
        let again = self.replica.state.plan_replication(&self.wanted);
        assert_eq!(again.edits, [], "one round is enough");
        again.conflicts.into_values().collect()
    }

    fn has_token(&self, number: u8) -> bool {
        self.replica.state.acl().token_by_digest(&[number; 32]).is_some()
    }
}

fn acl(change: AclChange) -> Command {
    Command::ChangeAcl(change)
}

fn replicate(change: ReplicationChange) -> Command {
    acl(AclChange::Replicate(change))
}

fn global(number: u8, policies: &[&str]) -> Command {
    acl(AclChange::AddToken(AclToken { is_global: true, sealed_secret: Some(vec![1]), ..token(number, policies) }))
}

fn revoke(number: u128) -> Command {
    acl(AclChange::DeleteTokens(vec![AccessorId::from_random(number)]))
}

fn role(id: u128, name: &str) -> Command {
    acl(AclChange::SetRole(AclRole {
        id: RoleId::from_random(id),
        name: name.to_owned(),
        description: String::new(),
        policies: ["ci".to_owned()].into(),
        created_at_index: Index(0),
        modified_at_index: Index(0),
    }))
}

fn namespace(name: &str) -> Command {
    Command::ChangeNamespace(NamespaceChange::Set(Box::new(Namespace::named(name))))
}

#[test]
fn copies_follow_their_source_and_cannot_be_changed_locally() {
    let mut pair = Pair::new();
    let anonymous = ConsulToken { grants: Grants::global_management(), ..ConsulToken::anonymous() };
    let open = acl(AclChange::Consul(ConsulAclChange::UpdateToken(anonymous)));
    let local = acl(AclChange::AddToken(token(2, &[])));
    for command in
        [acl(AclChange::SetPolicy(policy("ci"))), role(1, "a"), role(2, "b"), global(1, &["ci"]), local, open]
    {
        pair.source.must(command);
    }
    pair.source.must(namespace("dev"));
    pair.replica.must(acl(AclChange::AddToken(token(3, &["ci"]))));
    assert_eq!(pair.sync(), [""; 0]);
    assert_eq!([1, 2, 3].map(|number| pair.has_token(number)), [true, false, true]);
    assert!(pair.replica.state.acl().tokens().all(|token| token.sealed_secret.is_none()));
    assert_eq!(
        pair.replica.state.acl().consul_token(ConsulToken::ANONYMOUS).unwrap().grants,
        Grants::global_management()
    );
    for command in [acl(AclChange::SetPolicy(policy("ci"))), role(1, "c"), revoke(1), namespace("dev")] {
        assert!(pair.replica.refused(command).to_string().contains("-region us"));
    }
    pair.replica.refused(replicate(ReplicationChange::Copy { region: "asia".to_owned(), edits: Vec::new() }));

    for command in [role(1, "c"), role(2, "a"), role(1, "b"), revoke(1), global(4, &[])] {
        pair.source.must(command);
    }
    assert_eq!(pair.sync(), [""; 0]);
    assert_eq!(pair.replica.state.acl().role(RoleId::from_random(1)).unwrap().name, "b");
    assert_eq!([1, 4].map(|number| pair.has_token(number)), [false, true]);

    let mut promoted = pair.replica.clone();
    promoted.must(replicate(ReplicationChange::Release { keep_tokens: true }));
    assert!(promoted.state.acl().token_by_digest(&[4; 32]).is_some());
    pair.replica.must(replicate(ReplicationChange::Release { keep_tokens: false }));
    assert_eq!([3, 4].map(|number| pair.has_token(number)), [true, false]);
    assert_eq!(**pair.replica.state.acl().consul_token(ConsulToken::ANONYMOUS).unwrap(), ConsulToken::anonymous());
    assert!(pair.replica.state.namespaces().contains("dev") && pair.replica.state.acl().policy("ci").is_some());
    pair.replica.must(role(1, "local-now"));
}

#[test]
fn local_objects_win_and_are_reported_until_the_conflict_is_resolved() {
    let mut pair = Pair::new();
    let stricter = AclPolicy { rules: "node { policy = \"deny\" }".to_owned(), ..policy("ci") };
    let same_secret = AclToken { digest: [2; 32], ..token(9, &[]) };
    for command in [acl(AclChange::SetPolicy(policy("ci"))), global(1, &["ci"]), global(2, &[]), namespace("dev")] {
        pair.source.must(command);
    }
    for command in [AclChange::SetPolicy(stricter.clone()), AclChange::AddToken(same_secret)] {
        pair.replica.must(acl(command));
    }
    pair.replica.must(namespace("dev"));
    let conflicts = pair.sync();
    assert_eq!(conflicts.len(), 3, "{conflicts:?}");
    for expected in
        ["policy \"ci\" is not copied: a local one differs", "until policy \"ci\" is", "has the same secret"]
    {
        assert!(conflicts.iter().any(|conflict| conflict.contains(expected)), "{conflicts:?}");
    }
    assert_eq!(pair.replica.state.acl().policy("ci").unwrap().rules, stricter.rules);
    assert!(!pair.has_token(1), "it would have the rights of the local policy");
    assert!(
        pair.replica.state.acl().is_replicated(&ReplicatedKey::Namespace("dev".to_owned())),
        "an equal one is adopted"
    );

    pair.replica.must(acl(AclChange::DeletePolicy { name: "ci".to_owned() }));
    pair.replica.must(revoke(9));
    pair.replica.register(model::Job { id: job_id("web@dev"), ..job("web", 1) });
    pair.source.must(Command::ChangeNamespace(NamespaceChange::Delete { name: "dev".to_owned() }));
    let conflicts = pair.sync();
    assert!(conflicts.len() == 1 && conflicts[0].contains("contains job \"web\""), "{conflicts:?}");
    assert!(pair.has_token(1) && pair.has_token(2) && pair.replica.state.namespaces().contains("dev"));
    pair.replica.deregister("web@dev", true);
    assert_eq!(pair.sync(), [""; 0]);
    assert!(!pair.replica.state.namespaces().contains("dev"));
}
