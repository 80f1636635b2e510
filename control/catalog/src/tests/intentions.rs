use super::fixtures::Log;
use crate::Catalog;
use model::{Command, Index, Intention, IntentionChange};

pub(super) fn set(source: &str, destination: &str, allow: bool) -> Command {
    Command::ChangeIntention(IntentionChange::Set(Intention {
        source: source.to_owned(),
        destination: destination.to_owned(),
        allow,
        description: String::new(),
        created_at_index: Index(0),
        modified_at_index: Index(0),
    }))
}

fn delete(source: &str, destination: &str) -> Command {
    let (source, destination) = (source.to_owned(), destination.to_owned());
    Command::ChangeIntention(IntentionChange::Delete { source, destination })
}

#[test]
fn there_is_one_intention_between_two_services() {
    let mut log = Log::ready();
    let created = log.must(set("web", "db", true)).index;
    log.must(set("*", "db@blue", false));
    let changed = log.must(set("web", "db", false)).index;
    let known = log.state.intention("web", "db").expect("it is kept");
    assert_eq!((known.allow, known.created_at_index, known.modified_at_index), (false, created, changed));
    for wrong in [set("a b", "db", true), set("web", "", true), set("web", "db@default", true), delete("web", "api")] {
        log.refused(wrong);
    }
    log.must(delete("web", "db"));
    let restored = Catalog::from_image(log.state.image());
    let left: Vec<_> = restored.intentions().map(|one| one.destination.as_str()).collect();
    assert_eq!(left, ["db@blue"]);
}
