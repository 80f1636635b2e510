use super::fixtures::Log;
use crate::Catalog;
use cluster_state::{Command, Introduction, JoinToken, LinkChange, RegionLink};
use model::{Index, LinkId, Role, Timestamp};

pub(super) fn link(id: u128, region: &str) -> RegionLink {
    RegionLink {
        id: LinkId::from_random(id),
        region: region.to_owned(),
        authorities_der: vec![vec![1]],
        servers: vec![([10, 0, 0, 1], 4647).into()],
        certificate_pem: String::new(),
        sealed_key: vec![2],
        introduction: None,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    }
}

fn change(change: LinkChange) -> Command {
    Command::ChangeLink(change)
}

#[test]
fn a_region_is_linked_once_and_updates_do_not_recreate_it() {
    let mut log = Log::ready();
    let added = log.must(change(LinkChange::Add(link(1, "us")))).index;
    for wrong in ["us", "global", "", "a b"] {
        log.refused(change(LinkChange::Add(link(2, wrong))));
    }
    log.refused(change(LinkChange::Add(link(1, "eu"))));
    log.refused(change(LinkChange::Update(link(2, "us"))));
    let signed = RegionLink { certificate_pem: "x".to_owned(), ..link(1, "us") };
    let updated = log.must(change(LinkChange::Update(signed.clone()))).index;
    let known = log.state.regions().link_to("us").expect("it is linked");
    assert_eq!(**known, RegionLink { created_at_index: added, modified_at_index: updated, ..signed.clone() });
    let restored = Catalog::from_image(log.state.image());
    assert_eq!(restored.regions().link(signed.id), Some(known));
    log.must(change(LinkChange::Remove(signed.id)));
    log.refused(change(LinkChange::Update(signed.clone())));
    log.refused(change(LinkChange::Remove(signed.id)));
    log.must(change(LinkChange::Add(link(2, "us"))));
}

#[test]
fn a_revoked_region_is_linked_again_only_by_an_invitation() {
    let mut log = Log::ready();
    let introduced = |id, region: &str| {
        let introduction = Some(Introduction { by: "hub".to_owned(), is_confirmed: false });
        change(LinkChange::Add(RegionLink { introduction, ..link(id, region) }))
    };
    log.must(introduced(1, "us"));
    log.must(change(LinkChange::Revoke("us".to_owned())));
    let restored = Catalog::from_image(log.state.image());
    assert!(restored.regions().link_to("us").is_none() && restored.regions().revoked().eq(["us"]));
    log.refused(introduced(2, "us"));
    log.must(change(LinkChange::Add(link(2, "us"))));
    log.refused(change(LinkChange::Forget("us".to_owned())));

    for id in 3..51 {
        log.must(introduced(id, &format!("r{id}")));
    }
    log.refused(introduced(51, "eu"));
    log.must(change(LinkChange::Add(link(51, "eu"))));
}

#[test]
fn a_token_is_not_spent_on_a_region_that_cannot_be_linked() {
    let mut log = Log::ready();
    log.must(change(LinkChange::Add(link(1, "us"))));
    let digest = [5; 32];
    let token = JoinToken { digest, role: Role::Region, uses_left: 1, expires_at: Timestamp::NEVER, last_user: None };
    log.must(Command::CreateToken(token));
    let using = |name: &str| Command::UseToken { digest, role: Role::Region, name: name.to_owned(), user: None };
    log.refused(using("us"));
    log.must(using("eu"));
    log.refused(using("asia"));
}
