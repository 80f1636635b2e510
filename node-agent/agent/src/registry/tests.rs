use super::*;
use http_util::read_body;

fn registry(dir: &tempfile::TempDir) -> Registry {
    let store = Store::open(&dir.path().join("state.redb")).expect("it opens");
    Registry::start(NodeId::from_random(1), "n1", [10, 0, 0, 1].into(), store).expect("it starts")
}

async fn register(registry: &Registry, body: &str) -> Result<(), RegistryError> {
    let resolved = registry.resolve_address(read_body(body.as_bytes()).expect("valid JSON")).await?;
    registry.register(resolved, false).await
}

fn states(registry: &Registry) -> Vec<(String, Health)> {
    registry.all().services.into_iter().map(|service| (service.id.clone(), service.health())).collect()
}

const WEB: &str = r#"{"ID": "web-1", "Name": "web", "Port": 80, "Check": {"TTL": "1h"}}"#;

#[tokio::test]
async fn health_follows_ttl_updates_and_maintenance_mode() {
    let dir = tempfile::tempdir().expect("a directory");
    let registry = registry(&dir);
    let mut published = registry.watch();
    register(&registry, WEB).await.expect("registers");
    assert!(published.has_changed().expect("it is watched"));
    assert_eq!(states(&registry), [("web-1".to_owned(), Health::Critical)]);
    registry.set_check("service:web-1", Health::Passing, "well".to_owned()).await.expect("is set");
    assert_eq!(published.borrow_and_update().services[0].checks[0].output, "well");
    registry.set_service_maintenance("web-1", Some("upgrade".to_owned())).await.expect("enters maintenance");
    assert_eq!(states(&registry), [("web-1".to_owned(), Health::Critical)]);
    registry.set_service_maintenance("web-1", None).await.expect("leaves maintenance");
    register(&registry, WEB).await.expect("registers again, as it does at each start");
    assert_eq!(states(&registry), [("web-1".to_owned(), Health::Passing)]);
    registry.deregister("web-1").await.expect("is gone");
    assert!(published.borrow_and_update().services.is_empty());
    let result = registry.set_check("service:web-1", Health::Passing, String::new()).await;
    assert!(matches!(result, Err(RegistryError::Unknown { what: "check", .. })));
}

#[tokio::test]
async fn an_agent_with_a_public_listener_registers_itself() {
    let dir = tempfile::tempdir().expect("a directory");
    let registry = registry(&dir);
    for (http, port) in [("127.0.0.1:4646", None), ("0.0.0.0:4646", Some(4646)), ("10.0.0.1:80", Some(80)), ("", None)]
    {
        registry.register_agent(http.parse().ok()).await.expect("is taken");
        let found = registry.all().services.first().map(|service| (service.service.clone(), service.port));
        assert_eq!(found, port.map(|port| ("nomad-client".to_owned(), port)), "{http}");
    }
}

#[tokio::test]
async fn a_check_keeps_its_state_across_registrations_and_has_the_latest_output() {
    let dir = tempfile::tempdir().expect("a directory");
    let registry = registry(&dir);
    register(&registry, WEB).await.expect("registers");
    let extra = r#"{"CheckID": "extra", "Name": "extra", "ServiceID": "web-1", "TTL": "1h"}"#;
    registry.register_check(read_body(extra.as_bytes()).expect("valid JSON")).await.expect("registers");
    for output in ["disk 80%", "disk 95%"] {
        registry.set_check("service:web-1", Health::Warning, output.to_owned()).await.expect("is set");
    }
    let request = read_body(WEB.as_bytes()).expect("valid JSON");
    registry
        .register(ResolvedRegistration { request, name: None }, true)
        .await
        .expect("registers and replaces all checks");
    let services = registry.all().services;
    let checks: Vec<_> = services[0].checks.iter().map(|check| (check.id.as_str(), check.health)).collect();
    assert_eq!(checks, [("service:web-1", Health::Warning)]);
    registry.set_check("service:web-1", Health::Warning, "disk 99%".to_owned()).await.expect("is set");
    assert_eq!(registry.all().services[0].checks[0].output, "disk 99%");
    assert_eq!(
        registry.watch().borrow().services[0].checks[0].output,
        "disk 80%",
        "servers get only the first output of a status"
    );
}

#[tokio::test]
async fn a_newer_version_of_a_program_keeps_the_health_of_the_last() {
    let dir = tempfile::tempdir().expect("a directory");
    let registry = registry(&dir);
    let version =
        |number: u8| format!(r#"{{"Name": "web", "Port": 80, "Check": {{"TTL": "1h", "Notes": "version {number}"}}}}"#);
    register(&registry, &version(1)).await.expect("registers");
    registry.set_check("service:web", Health::Passing, "well".to_owned()).await.expect("is set");
    register(&registry, &version(2)).await.expect("registers");
    assert_eq!(states(&registry), [("web".to_owned(), Health::Passing)]);
    assert_eq!(registry.all().services[0].checks[0].notes, "version 2");
}

#[tokio::test]
async fn registrations_survive_an_agent_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    {
        let before = registry(&dir);
        register(&before, WEB).await.expect("registers");
        register(&before, r#"{"Name": "db"}"#).await.expect("registers");
        before.set_check("service:web-1", Health::Warning, "tired".to_owned()).await.expect("is set");
        before.set_service_maintenance("db", Some("moves".to_owned())).await.expect("enters maintenance");
    }
    let after = registry(&dir);
    let services = after.watch().borrow().services.clone();
    assert_eq!(services[0].checks[0].notes, "moves");
    assert_eq!((services[1].health(), services[1].checks[0].output.as_str()), (Health::Warning, "tired"));
}

#[tokio::test]
async fn critical_services_are_deregistered_after_their_timeout() {
    let dir = tempfile::tempdir().expect("a directory");
    let registry = registry(&dir);
    let expiring = r#"{"Name": "a", "Check": {"TTL": "1h", "DeregisterCriticalServiceAfter": "2m"}}"#;
    register(&registry, expiring).await.expect("registers");
    register(&registry, r#"{"Name": "b", "Check": {"TTL": "1h"}}"#).await.expect("registers");
    let later = |seconds: u64| Timestamp(now().0 + seconds * 1_000_000_000);
    registry.lock().checks.values_mut().for_each(|check| check.run.state.changed_at = Timestamp::from_secs(1));
    register(&registry, expiring).await.expect("registers again, as it does at each start");
    assert!(!registry.lock().reap_critical_services(later(100)));
    assert!(registry.lock().reap_critical_services(later(130)));
    assert_eq!(states(&registry), [("b".to_owned(), Health::Critical)]);
}

#[tokio::test]
async fn agent_downtime_does_not_count_as_critical_time() {
    let dir = tempfile::tempdir().expect("a directory");
    let expiring = r#"{"Name": "a", "Check": {"TTL": "1h", "DeregisterCriticalServiceAfter": "2m"}}"#;
    {
        let before = registry(&dir);
        register(&before, expiring).await.expect("registers");
        let mut state = before.lock();
        state.checks.values_mut().for_each(|check| check.run.state.changed_at = Timestamp::from_secs(1));
        let persisted = state.serialize();
        drop(state);
        before.store.save_registrations(&persisted).expect("writes");
    }
    let after = registry(&dir);
    assert!(!after.lock().reap_critical_services(now()));
}

#[tokio::test]
async fn a_stalled_disk_does_not_delay_health_updates() {
    let dir = tempfile::tempdir().expect("a directory");
    let registry = registry(&dir);
    register(&registry, WEB).await.expect("registers");
    let mut published = registry.watch();
    let hanging = registry.on_disk.lock().await;
    let running = tokio::spawn(registry.clone().run());
    for health in [Health::Passing, Health::Critical] {
        registry.lock().checks["service:web-1"].running.iter().for_each(|running| running.set(health, String::new()));
        let is_published = published.wait_for(|published| published.services[0].health() == health);
        tokio::time::timeout(Duration::from_secs(10), is_published).await.expect("in time").expect("is published");
    }
    drop(hanging);
    running.abort();
}

#[tokio::test]
async fn an_invalid_registration_changes_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let registry = registry(&dir);
    for body in [
        r#"{"Name": ""}"#,
        r#"{"Name": "web@team"}"#,
        r#"{"Name": "web", "Address": "no..where"}"#,
        r#"{"Name": "web", "Meta": {"vip_port": "many"}}"#,
        r#"{"Name": "web", "Check": {"HTTP": "nowhere", "Interval": "1s"}}"#,
    ] {
        assert!(matches!(register(&registry, body).await, Err(RegistryError::Invalid(_))), "{body}");
    }
    assert!(registry.all().services.is_empty());
}

#[tokio::test]
async fn the_address_may_be_an_ip_or_a_hostname() {
    let dir = tempfile::tempdir().expect("a directory");
    let registry = registry(&dir);
    for (given, address) in [
        ("", None),
        ("0.0.0.0", None),
        ("localhost", None),
        ("127.0.1.1", None),
        ("10.0.0.1", None),
        ("10.0.0.2", Some([10, 0, 0, 2].into())),
    ] {
        register(&registry, &format!(r#"{{"Name": "web", "Address": "{given}"}}"#)).await.expect(given);
        assert_eq!(registry.all().services[0].address, address, "{given}");
    }
}

#[tokio::test]
async fn a_service_gets_traffic_once_its_host_name_has_an_address_and_follows_it() {
    let dir = tempfile::tempdir().expect("a directory");
    {
        let registry = registry(&dir);
        let name = HostName { name: "app-1.example".to_owned(), error: Some("no such host".to_owned()) };
        let request = read_body(br#"{"Name": "web", "Port": 80}"#).expect("valid JSON");
        registry.register(ResolvedRegistration { request, name: Some(name) }, false).await.expect("registers");
    }
    let registry = registry(&dir);
    assert_eq!(registry.all().services[0].checks[0].notes, "no such host");
    let mut state = registry.lock();
    assert!(!state.update_address("other.example", "", "192.0.2.1"));
    for (from, to) in [("", "192.0.2.1"), ("192.0.2.1", "192.0.2.2")] {
        assert!(state.update_address("app-1.example", from, to));
        let service = &state.services()[0];
        assert_eq!((service.address, service.health()), (to.parse().ok(), Health::Passing));
    }
    assert!(!state.update_address("app-1.example", "192.0.2.2", "192.0.2.2"));
}

#[tokio::test]
async fn a_new_registration_keeps_the_address_while_the_hostname_does_not_resolve() {
    let dir = tempfile::tempdir().expect("a directory");
    let registry = registry(&dir);
    let register = async |name: &str, address: &str| {
        let body = format!(r#"{{"Name": "web", "Port": 80, "Address": "{address}", "EnableTagOverride": true}}"#);
        let error = address.is_empty().then(|| "timed out".to_owned());
        let name = Some(HostName { name: name.to_owned(), error });
        let request = read_body(body.as_bytes()).expect("valid JSON");
        registry.register(ResolvedRegistration { request, name }, false).await.expect("registers");
        let service = registry.all().services.remove(0);
        (service.address, service.health())
    };
    let known = (Some([192, 0, 2, 1].into()), Health::Passing);
    assert_eq!(register("app-1.example", "192.0.2.1").await, known);
    assert_eq!(register("app-1.example", "").await, known);
    assert_eq!(
        register("app-2.example", "").await,
        (None, Health::Critical),
        "another name does not inherit the address"
    );
    assert!(registry.enables_tag_override("web"));
}

#[tokio::test]
async fn reusing_an_id_needs_permission_for_its_current_owner() {
    let dir = tempfile::tempdir().expect("a directory");
    let registry = registry(&dir);
    register(&registry, WEB).await.expect("registers");
    let affected = |body: &str| {
        let request = read_body(body.as_bytes()).expect("valid JSON");
        registry.affected_subjects(&request).expect("is valid").into_iter().flatten().collect::<Vec<_>>()
    };
    assert_eq!(affected(r#"{"Name": "db"}"#), ["db"]);
    assert_eq!(affected(r#"{"Name": "db", "ID": "web-1"}"#), ["db", "web"]);
    assert_eq!(affected(r#"{"Name": "db", "Check": {"CheckID": "service:web-1", "TTL": "1s"}}"#), ["db", "web"]);
}

async fn check(registry: &Registry, body: &str) -> Result<(), RegistryError> {
    registry.register_check(read_body(body.as_bytes()).expect("valid JSON")).await
}

#[tokio::test]
async fn a_node_has_its_own_checks_and_maintenance_mode() {
    let dir = tempfile::tempdir().expect("a directory");
    let published = |registry: &Registry| {
        let checks = registry.watch().borrow().checks.clone();
        checks.into_iter().map(|check| (check.id, check.health)).collect::<Vec<_>>()
    };
    {
        let registry = registry(&dir);
        register(&registry, WEB).await.expect("registers");
        check(&registry, r#"{"Name": "disk", "TTL": "1h", "Status": "passing"}"#).await.expect("registers");
        assert_eq!(published(&registry), [("disk".to_owned(), Health::Passing)]);
        assert_eq!(registry.subject_of_check("disk").expect("it is known"), None);
        registry.set_node_maintenance(Some("new memory".to_owned())).await.expect("enters maintenance");
    }
    let registry = registry(&dir);
    assert_eq!(published(&registry)[0], (NODE_MAINTENANCE.to_owned(), Health::Critical));
    registry.set_node_maintenance(None).await.expect("leaves maintenance");
    registry.set_check("disk", Health::Critical, "full".to_owned()).await.expect("is set");
    assert_eq!(published(&registry), [("disk".to_owned(), Health::Critical)]);
    assert!(!registry.lock().reap_critical_services(Timestamp(now().0 * 2)) && states(&registry).len() == 1);
    for number in 1..NODE_CHECKS_MAX {
        check(&registry, &format!(r#"{{"Name": "{number}", "TTL": "1h"}}"#)).await.expect("registers");
    }
    assert!(matches!(check(&registry, r#"{"Name": "x", "TTL": "1h"}"#).await, Err(RegistryError::Invalid(_))));
}

#[tokio::test]
async fn an_alias_check_mirrors_its_target() {
    let dir = tempfile::tempdir().expect("a directory");
    let registry = registry(&dir);
    let proxy = r#"{"Name": "proxy", "Check": {"AliasService": "web-1"}}"#;
    register(&registry, proxy).await.expect("registers, though there is no such service yet");
    let alias = || registry.all().services.into_iter().find(|service| service.id == "proxy").expect("it is there");
    let output = || alias().checks[0].output.clone();
    assert!(alias().health() == Health::Critical && output().contains("web-1"), "{}", output());
    register(&registry, WEB).await.expect("registers");
    for health in [Health::Warning, Health::Passing, Health::Critical] {
        registry.set_check("service:web-1", health, "said so".to_owned()).await.expect("is set");
        assert_eq!(alias().health(), health);
    }
    assert!(output().ends_with("said so"), "{}", output());
    registry.set_check("service:web-1", Health::Passing, String::new()).await.expect("is set");
    registry.set_node_maintenance(Some("new memory".to_owned())).await.expect("enters maintenance");
    assert!(alias().health() == Health::Critical && output().contains("new memory"), "{}", output());
    let elsewhere = r#"{"Name": "b", "Check": {"AliasNode": "n2", "AliasService": "web-1"}}"#;
    assert!(register(&registry, elsewhere).await.is_err_and(|error| error.to_string().contains("n2")));
}
