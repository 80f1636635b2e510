//! Decisions about a project that is in a cluster.

use crate::Memory;
use compose::{CreatedVolumes, DownScope, KeepReason, Options, Position, RunningInstance, Settings, Volume};
use std::time::Duration;

#[test]
fn down_deletes_only_the_volume_that_up_created() {
    let created = CreatedVolumes::from([("first".to_owned(), "data".to_owned())]);
    let mut scope = DownScope::default();
    assert_eq!(scope.keep_reason(&created, "first", "data"), None);
    assert_eq!(scope.keep_reason(&created, "second", "data"), Some(KeepReason::NotOwned));
    scope.external_volumes.insert("data".to_owned());
    assert_eq!(scope.keep_reason(&created, "first", "data"), Some(KeepReason::External));
}

#[test]
fn down_leaves_the_services_and_volumes_of_inactive_profiles() {
    let text = "volumes: {shared: {}, own: {}, named: {name: other}}\nservices:
          web: {image: a, volumes: ['shared:/1']}
          db_tool: {image: a, profiles: [tools], volumes: ['shared:/1', 'own:/2', 'named:/3', './a:/4', /anon, '/srv:/6']}";
    let mut options = Options { working_directory: "/shop".into(), ..Options::default() };
    let files = Memory::new(&options.working_directory, text);
    let mut without_profile = compose::load(&options, &files).unwrap().down_scope().unwrap();
    options.profiles.push("tools".to_owned());
    let project = compose::load(&options, &files).unwrap();
    let with_profile = project.down_scope().unwrap();
    assert_eq!(without_profile.inactive_services, ["db_tool".to_owned()].into());
    assert!(with_profile.inactive_services.is_empty());

    let plan = compose::translate(&project, &files, &Settings::default()).unwrap();
    let created: CreatedVolumes =
        plan.volumes.into_iter().flatten().map(|volume| (volume.name.clone(), volume.name)).collect();
    assert_eq!(created.len(), 6);
    for (id, name) in &created {
        let expected = (name != "shop_shared").then_some(KeepReason::InactiveProfile);
        assert_eq!(without_profile.keep_reason(&created, id, name), expected, "{name}");
        assert_eq!(with_profile.keep_reason(&created, id, name), None, "{name}");
    }
    without_profile.volumes_in_use.insert("shop_shared".to_owned(), "db_tool".to_owned());
    let reason = without_profile.keep_reason(&created, "shop_shared", "shop_shared");
    assert_eq!(reason, Some(KeepReason::InUse { service: "db_tool".to_owned() }));
}

#[test]
fn an_instance_is_ready_again_soon_after_a_crash_loop() {
    let recovered = RunningInstance { restarts: 3, uptime: Duration::from_secs(10), passes_checks: true };
    assert!(recovered.is_ready());
    assert!(!RunningInstance { passes_checks: false, ..recovered }.is_ready());
    assert!(!RunningInstance { uptime: Duration::from_secs(1), ..recovered }.is_ready());
    assert!(RunningInstance { restarts: 0, uptime: Duration::ZERO, ..recovered }.is_ready());
}

#[test]
fn a_volume_that_cannot_be_created_is_refused_with_the_reason() {
    let own = Volume { at: Position::default(), name: "data".to_owned(), file: Some(String::new()) };
    let external = Volume { at: Position::default(), name: "data".to_owned(), file: None };
    assert_eq!(own.check_creation(None), Ok(()));
    assert!(external.check_creation(None).unwrap_err().message.contains("remove `external`"));
    for volume in [own, external] {
        assert!(volume.check_creation(Some("blog")).unwrap_err().message.contains("belongs to namespace `blog`"));
    }
}
