use super::fixtures::Log;
use crate::Catalog;
use cluster_state::mesh::intention::IntentionDetails;
use cluster_state::{Command, Intention, IntentionChange};
use model::ids::IntentionId;
use model::{Index, Timestamp};

pub(super) fn intention(source: &str, destination: &str, allow: bool) -> Intention {
    Intention {
        source: source.to_owned(),
        destination: destination.to_owned(),
        allow,
        description: String::new(),
        details: None,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    }
}

pub(super) fn set(source: &str, destination: &str, allow: bool) -> Command {
    Command::ChangeIntention(IntentionChange::Set(intention(source, destination, allow)))
}

fn delete(source: &str, destination: &str) -> Command {
    let source = source.to_owned();
    let destination = destination.to_owned();
    Command::ChangeIntention(IntentionChange::Delete { source, destination })
}

#[test]
fn there_is_one_intention_between_two_services() {
    let mut log = Log::ready();
    let created = log.must(set("web", "db", true)).index;
    log.must(set("*", "db@blue", false));
    let changed = log.must(set("web", "db", false)).index;
    let known = log.state.mesh().intention("web", "db").expect("it is kept");
    assert_eq!((known.allow, known.created_at_index, known.modified_at_index), (false, created, changed));
    for wrong in [set("a b", "db", true), set("web", "", true), set("web", "db@default", true), delete("web", "api")] {
        log.refused(wrong);
    }
    log.must(delete("web", "db"));
    let restored = Catalog::from_image(log.state.image());
    let left: Vec<_> = restored.mesh().intentions().map(|one| one.destination.as_str()).collect();
    assert_eq!(left, ["db@blue"]);
}

#[test]
fn a_moved_intention_keeps_its_id_and_creation_time() {
    let mut log = Log::ready();
    let with_id = |source: &str, number| {
        let id = IntentionId::from_random(number);
        let created_at = Timestamp::NEVER;
        let updated_at = Timestamp::NEVER;
        let details =
            IntentionDetails { id, meta: Default::default(), permissions: String::new(), created_at, updated_at };
        Intention { details: Some(details), ..intention(source, "db", true) }
    };
    let move_to = |source: &str| {
        let intention = with_id(source, 2);
        let source = "web".to_owned();
        let destination = "db".to_owned();
        Command::ChangeIntention(IntentionChange::Replace { source, destination, intention })
    };
    log.must(Command::ChangeIntention(IntentionChange::Set(with_id("web", 1))));
    log.must(set("api", "db", false));
    let before = log.state.mesh().intention("web", "db").unwrap().details.clone().unwrap();
    log.refused(move_to("api"));
    log.now += 5;
    log.must(move_to("shop"));
    let after = log.state.mesh().intention("shop", "db").unwrap().details.clone().unwrap();
    assert_eq!((after.id, after.created_at), (before.id, before.created_at));
    assert!(after.updated_at > before.updated_at && log.state.mesh().intention("web", "db").is_none());
}
