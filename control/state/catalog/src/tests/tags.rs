//! Tests of the tags of job versions.

use super::fixtures::*;
use cluster_state::{Command, EvalStatus, Evaluation, Retention, TagChange};
use model::Timestamp;

fn tag(version: Option<u64>, name: &str) -> Command {
    let change = TagChange::Apply { version, name: name.to_owned(), description: String::new() };
    Command::TagJobVersion { job_id: job_id("web"), change }
}

fn unset(name: &str) -> Command {
    Command::TagJobVersion { job_id: job_id("web"), change: TagChange::Unset { name: name.to_owned() } }
}

fn versions(log: &Log) -> Vec<u64> {
    log.state.jobs().versions(&job_id("web")).iter().map(|job| job.version).collect()
}

#[test]
fn tagged_versions_are_kept_in_addition_to_the_newest() {
    let mut log = Log::ready();
    (1..3).for_each(|count| log.register(job("web", count)));
    log.must(tag(Some(0), "first"));
    log.must(tag(None, "second"));
    (3..11).for_each(|count| log.register(job("web", count)));
    assert_eq!(versions(&log), [9, 8, 7, 6, 5, 4, 1, 0]);
    assert_eq!(log.state.jobs().tagged_version(&job_id("web"), "second").map(|job| job.version), Some(1));
    log.must(unset("second"));
    log.register(job("web", 11));
    assert_eq!(versions(&log), [10, 9, 8, 7, 6, 5, 0]);
}

#[test]
fn a_tag_names_one_existing_version() {
    let mut log = Log::ready();
    log.refused(tag(None, "golden"));
    (1..3).for_each(|count| log.register(job("web", count)));
    log.must(tag(Some(0), "golden"));
    log.must(tag(Some(0), "golden"));
    for command in [tag(Some(1), "golden"), tag(Some(7), "other"), tag(None, ""), tag(None, "a\nb"), unset("other")] {
        log.refused(command);
    }
    log.must(tag(Some(0), "renamed"));
    assert!(log.state.jobs().tagged_version(&job_id("web"), "golden").is_none());
}

#[test]
fn a_stopped_job_with_a_tag_is_purged_but_not_collected() {
    let mut log = Log::ready();
    log.register(job("web", 1));
    log.deregister("web", false);
    let complete = |eval: &Evaluation| Evaluation { status: EvalStatus::Complete, ..eval.clone() };
    log.must(Command::UpsertEvals(log.state.evals().iter().map(|eval| complete(eval)).collect()));
    let garbage = log.state.garbage(Timestamp::from_secs(100), Retention::NONE, 10);
    assert_eq!(garbage.jobs, [job_id("web")]);
    log.must(tag(None, "golden"));
    log.must(Command::CollectGarbage(Box::new(garbage)));
    assert_eq!(versions(&log), [0]);
    log.deregister("web", true);
    assert!(versions(&log).is_empty());
}
