use super::hostnames::HostName;
use super::state::NODE_CHECKS_MAX;
use super::*;
use agent_core::config::{ConsulConfig, Definition, ScriptChecks};
use http_util::read_body;
use model::Timestamp;
use serde_json::json;

fn registry(dir: &tempfile::TempDir) -> Registry {
    let store = Store::open(&dir.path().join("state.redb")).expect("it opens");
    Registry::start(NodeId::from_random(1), "n1", [10, 0, 0, 1].into(), Style::Native, store).expect("it starts")
}

async fn register(registry: &Registry, body: &str) -> Result<(), RegistryError> {
    let resolved = registry.resolve_address(read_body(body.as_bytes()).expect("valid JSON")).await?;
    registry.register(resolved, false).await
}

fn all(registry: &Registry) -> Registrations {
    registry.select(|_| true)
}

fn states(registry: &Registry) -> Vec<(String, Health)> {
    all(registry).services.into_iter().map(|service| (service.id.clone(), service.health())).collect()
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
    assert_eq!(published.borrow_and_update().services["web-1"].checks[0].output, "well");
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
        let found = all(&registry).services.first().map(|service| (service.service.clone(), service.port));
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
    registry.register(registry.without_resolving(request), true).await.expect("registers and replaces all checks");
    let services = all(&registry).services;
    let checks: Vec<_> = services[0].checks.iter().map(|check| (check.id.as_str(), check.health)).collect();
    assert_eq!(checks, [("service:web-1", Health::Warning)]);
    registry.set_check("service:web-1", Health::Warning, "disk 99%".to_owned()).await.expect("is set");
    assert_eq!(all(&registry).services[0].checks[0].output, "disk 99%");
    assert_eq!(
        registry.watch().borrow().services["web-1"].checks[0].output,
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
    assert_eq!(all(&registry).services[0].checks[0].notes, "version 2");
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
    let services = after.watch().borrow().to_registrations().services;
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
    for id in ["service:a", "service:b"] {
        registry.lock().check_mut(id).expect("it is there").run.state.changed_at = Timestamp::from_secs(1);
    }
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
        before.lock().check_mut("service:a").expect("it is there").run.state.changed_at = Timestamp::from_secs(1);
        before.publish().await.expect("writes");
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
    let hanging = registry.storage.on_disk.lock().await;
    let running = tokio::spawn(registry.clone().run());
    for health in [Health::Passing, Health::Critical] {
        registry.lock().checks()["service:web-1"].running.iter().for_each(|running| running.set(health, String::new()));
        let is_published = published.wait_for(|published| published.services["web-1"].health() == health);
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
    assert!(all(&registry).services.is_empty());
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
        assert_eq!(all(&registry).services[0].address, address, "{given}");
    }
}

#[tokio::test]
async fn a_service_gets_traffic_once_its_host_name_has_an_address_and_follows_it() {
    let dir = tempfile::tempdir().expect("a directory");
    {
        let registry = registry(&dir);
        let name = HostName { name: "app-1.example".to_owned(), error: Some("no such host".to_owned()) };
        let request = read_body(br#"{"Name": "web", "Port": 80}"#).expect("valid JSON");
        registry
            .register(ResolvedRegistration { request, given: name.name.clone(), name: Some(name) }, false)
            .await
            .expect("registers");
    }
    let registry = registry(&dir);
    assert_eq!(all(&registry).services[0].checks[0].notes, "no such host");
    let mut state = registry.lock();
    assert!(!state.update_address("other.example", "", "192.0.2.1"));
    for (from, to) in [("", "192.0.2.1"), ("192.0.2.1", "192.0.2.2")] {
        assert!(state.update_address("app-1.example", from, to));
        let service = state.with_checks(&state.services()["web"], |_| true);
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
        let given = name.to_owned();
        let name = Some(HostName { name: name.to_owned(), error });
        let request = read_body(body.as_bytes()).expect("valid JSON");
        registry.register(ResolvedRegistration { request, name, given }, false).await.expect("registers");
        let service = all(&registry).services.remove(0);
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
    assert!(all(&registry).services[0].verbatim_or_default().enable_tag_override);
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
        let checks = registry.watch().borrow().checks.to_vec();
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
    let alias = || all(&registry).services.into_iter().find(|service| service.id == "proxy").expect("it is there");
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
}

#[tokio::test]
async fn an_alias_check_of_another_node_mirrors_what_the_servers_list() {
    let dir = tempfile::tempdir().expect("a directory");
    let registry = registry(&dir);
    let proxy = r#"{"Name": "proxy", "Check": {"AliasNode": "n2", "AliasService": "db"}}"#;
    register(&registry, proxy).await.expect("registers");
    assert_eq!(*registry.aliased_nodes().borrow(), ["n2"]);
    let check = |service: &str, status: &str| json!({ "ServiceID": service, "Status": status });
    for (service, checks, health) in [
        ("db", [check("db", "passing"), check("other", "critical")], Health::Passing),
        ("db", [check("db", "passing"), check("", "warning")], Health::Warning),
        ("other", [check("", "passing"), check("other", "passing")], Health::Critical),
    ] {
        let listed = serde_json::from_value(json!({ "Node": "n2", "Services": [{ "ID": service }], "Checks": checks }));
        registry.set_aliased_node("n2", Ok(listed.expect("a node")));
        assert_eq!(states(&registry), [("proxy".to_owned(), health)]);
    }
    registry.deregister("proxy").await.expect("is gone");
    assert!(registry.aliased_nodes().borrow().is_empty());
}

#[tokio::test]
async fn addresses_are_kept_as_given_and_only_reachable_ones_are_routed() {
    let dir = tempfile::tempdir().expect("a directory");
    let start = || Registry::start(NodeId::from_random(1), "n1", [10, 0, 0, 1].into(), Style::Consul, store(&dir));
    let cases = [
        ("", None),
        ("10.0.0.1", None),
        ("10.0.0.2", Some([10, 0, 0, 2].into())),
        ("127.0.0.1", Some([127, 0, 0, 1].into())),
        ("not a name", Some([0, 0, 0, 0].into())),
    ];
    {
        let registry = start().expect("it starts");
        for (number, (given, _)) in cases.iter().enumerate() {
            register(&registry, &json!({ "Name": number.to_string(), "Address": given }).to_string())
                .await
                .expect(given);
        }
    }
    for (service, (given, routed)) in all(&start().expect("it starts again")).services.iter().zip(cases) {
        assert_eq!((service.verbatim_or_default().address.as_str(), service.address), (given, routed));
        assert_eq!(service.health(), Health::Passing);
    }
}

fn definitions(services: &[serde_json::Value], checks: &[serde_json::Value]) -> ConsulConfig {
    let all = |bodies: &[serde_json::Value]| {
        bodies.iter().map(|body| Definition { source: "web.hcl".to_owned(), json: body.to_string() }).collect()
    };
    ConsulConfig { services: all(services), checks: all(checks), ..ConsulConfig::default() }
}

fn admit_all(registry: &Registry) {
    let admissions = registry.admissions().borrow().clone();
    admissions.iter().for_each(|admission| registry.admit(&admission.target, true));
}

#[tokio::test]
async fn definitions_are_reported_once_admitted_and_replaced_as_a_whole() {
    let dir = tempfile::tempdir().expect("a directory");
    let registry = registry(&dir);
    let reported = || registry.watch().borrow().services.keys().cloned().collect::<Vec<_>>();
    register(&registry, r#"{"Name": "by-api"}"#).await.expect("registers");
    let web = json!({ "name": "web", "token": "secret", "enable_tag_override": true, "check": [{ "ttl": "1h" }] });
    let disk = json!({ "name": "disk", "ttl": "1h", "service_id": "web" });
    registry.define(&definitions(&[web.clone(), json!({ "name": "db" })], &[disk])).expect("are valid");
    assert_eq!((all(&registry).services.len(), reported()), (3, vec!["by-api".to_owned()]));
    let tokens: Vec<_> = registry.admissions().borrow().iter().map(|admission| admission.token.clone()).collect();
    assert_eq!(tokens, [Some("secret".to_owned()), None, None]);
    admit_all(&registry);
    assert_eq!(registry.watch().borrow().services["web"].checks.len(), 2);

    registry.set_check("service:web", Health::Passing, String::new()).await.expect("is set");
    registry.define(&definitions(&[web], &[])).expect("are valid");
    assert_eq!(reported(), ["by-api", "web"]);
    assert_eq!(registry.watch().borrow().services["web"].health(), Health::Passing);
    assert!(registry.define(&definitions(&[json!({ "name": "db" }), json!({ "nmae": "x" })], &[])).is_err());
    assert_eq!(reported(), ["by-api", "web"], "an invalid definition changes nothing");
}

#[tokio::test]
async fn only_the_state_of_a_definition_survives_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let web = json!({ "name": "web", "checks": [{ "id": "ttl", "ttl": "1h" }] });
    let script = json!({ "name": "script", "args": ["/no/such/program"], "interval": "1h" });
    let config = ConsulConfig { script_checks: Some(ScriptChecks::default()), ..definitions(&[web], &[script]) };
    {
        let registry = registry(&dir);
        registry.define(&config).expect("are valid");
        admit_all(&registry);
        registry.set_check("ttl", Health::Passing, String::new()).await.expect("is set");
    }
    assert!(
        store(&dir)
            .registrations()
            .expect("reads")
            .values()
            .all(|record| !String::from_utf8_lossy(record).contains("/no/"))
    );
    {
        let registry = registry(&dir);
        assert_eq!(all(&registry), Registrations::default());
        registry.define(&config).expect("are valid");
        assert_eq!(registry.watch().borrow().services["web"].health(), Health::Passing);
    }
    {
        let registry = registry(&dir);
        registry.define(&ConsulConfig::default()).expect("are valid");
        registry.persist().await.expect("persists");
    }
    assert!(store(&dir).registrations().expect("reads").is_empty());
}

#[tokio::test]
async fn a_defined_sidecar_is_a_service_that_goes_with_its_own() {
    let dir = tempfile::tempdir().expect("a directory");
    let registry = registry(&dir);
    let web = json!({ "name": "web", "port": 80, "connect": { "sidecar_service": {} } });
    registry.define(&definitions(&[web], &[])).expect("is valid");
    let ports = || registry.select(|_| true).services.iter().map(|service| service.port).collect::<Vec<_>>();
    assert_eq!(ports(), [80, 21000]);
    registry.deregister("web").await.expect("is known");
    assert!(ports().is_empty());
}

#[test]
fn an_invalid_definition_is_named_with_its_file() {
    for (service, check, word) in [
        (json!({ "name": "web", "prot": 80 }), json!({}), "Prot"),
        (json!({ "name": "web", "check": { "args": ["true"], "interval": "1s" } }), json!({}), "enable_local_script"),
        (json!({ "name": "web", "connect": { "sidecar_service": { "id": "x" } } }), json!({}), "SidecarService"),
        (json!({ "name": "web" }), json!({ "name": "web", "ttl": "1s", "service_id": "db" }), "`db`"),
        (json!({ "name": "web" }), json!({ "name": "web", "args": ["a"], "docker_container_id": "b" }), "Docker"),
    ] {
        let error = validate_definitions(&definitions(&[service], &[check])).expect_err(word).to_string();
        assert!(error.starts_with("web.hcl: ") && error.contains("`web`") && error.contains(word), "{error}");
    }
}

fn store(dir: &tempfile::TempDir) -> Store {
    Store::open(&dir.path().join("state.redb")).expect("it opens")
}

#[tokio::test]
async fn a_change_reports_and_stores_only_what_it_affects() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = store(&dir);
    let registry = Registry::start(NodeId::from_random(1), "n1", [10, 0, 0, 1].into(), Style::Native, store.clone())
        .expect("starts");
    for body in [WEB, r#"{"Name": "db"}"#, r#"{"Name": "proxy", "Check": {"AliasService": "web-1"}}"#] {
        register(&registry, body).await.expect("registers");
    }
    let before = registry.watch().borrow().clone();
    // Any write of this record would bring it back.
    store.change_registrations(&[("db".to_owned(), None)]).expect("writes");
    registry.set_check("service:web-1", Health::Passing, String::new()).await.expect("is set");
    let after = registry.watch().borrow().clone();
    let changed: Vec<String> = after.changes_since(&before).services.into_iter().map(|service| service.id).collect();
    assert_eq!(changed, ["proxy", "web-1"]);
    assert!(Arc::ptr_eq(&before.services["db"], &after.services["db"]));
    assert!(store.registrations().expect("reads").keys().eq(["proxy", "web-1"]));

    let published = registry.watch();
    store.change_registrations(&[("web-1".to_owned(), None)]).expect("writes");
    register(&registry, WEB).await.expect("registers again");
    registry.set_check("service:web-1", Health::Passing, "still".to_owned()).await.expect("is set");
    assert!(!published.has_changed().expect("it is watched"));
    assert!(store.registrations().expect("reads").keys().eq(["proxy"]), "nothing new, so nothing is written");
}

#[tokio::test]
async fn reports_and_records_follow_every_kind_of_change() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut current = registry(&dir);
    let proxy = r#"{"Name": "proxy", "Check": {"AliasService": "web-1", "FailuresBeforeCritical": 3}}"#;
    let takes_the_check = r#"{"Name": "db", "Check": {"CheckID": "service:web-1", "TTL": "1h", "Status": "passing"}}"#;
    let mut proxy_health = Vec::new();
    for step in 0..9 {
        match step {
            0 => register(&current, WEB).await,
            1 => register(&current, proxy).await,
            2 => register(&current, takes_the_check).await,
            3 => check(&current, r#"{"ID": "service:web-1", "Name": "of the node", "TTL": "1h"}"#).await,
            4 => current.deregister_check("service:web-1").await,
            5 => current.set_service_maintenance("web-1", Some("upgrade".to_owned())).await,
            6 => current.set_service_maintenance("web-1", None).await,
            7 => current.deregister("web-1").await,
            _ => current.deregister("proxy").await,
        }
        .expect("changes");
        let reported = current.watch().borrow().to_registrations();
        let without_output = |mut all: Registrations| {
            all.truncate_output(0);
            all
        };
        assert_eq!(without_output(reported.clone()), without_output(all(&current)), "step {step}");
        proxy_health.extend(reported.services.iter().filter(|service| service.id == "proxy").map(NodeService::health));
        drop(current);
        current = registry(&dir);
        assert_eq!(current.watch().borrow().to_registrations(), reported, "step {step}");
    }
    use Health::{Critical, Passing};
    assert_eq!(proxy_health, [Critical, Passing, Critical, Passing, Critical, Passing, Critical]);
}

#[tokio::test]
async fn a_registration_is_acknowledged_only_when_stored_even_if_its_writer_was_cancelled() {
    use futures::FutureExt;
    let dir = tempfile::tempdir().expect("a directory");
    let store = store(&dir);
    let registry = Registry::start(NodeId::from_random(1), "n1", [10, 0, 0, 1].into(), Style::Native, store.clone())
        .expect("starts");
    let busy = registry.storage.on_disk.lock().await;
    let mut first = Box::pin(register(&registry, WEB));
    let mut second = Box::pin(register(&registry, r#"{"Name": "db"}"#));
    assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
    drop(busy);
    // Starts the write of both, and hangs up.
    drop(first.now_or_never());
    second.await.expect("registers");
    assert!(store.registrations().expect("reads").keys().eq(["db", "web-1"]));
}

/// The same registrations, as the releases up to feature level 9 stored them, and as records.
const DOCUMENT: &[u8] = include_bytes!("fixtures/document.json");
const RECORDS: &str = include_str!("fixtures/records.jsonl");

fn assert_fixture_restored(registry: &Registry) {
    let Registrations { services, checks } = all(registry);
    let of_services = services.iter().flat_map(|service| &service.checks);
    let checks: Vec<_> = checks.iter().chain(of_services).map(|check| (check.id.as_str(), check.health)).collect();
    let expected = [
        (NODE_MAINTENANCE, Health::Critical),
        ("disk", Health::Passing),
        ("_service_maintenance:db", Health::Critical),
        ("service:web-1", Health::Warning),
    ];
    assert_eq!(checks, expected);
    assert_eq!(
        services.iter().map(|service| (&*service.id, service.port)).collect::<Vec<_>>(),
        [("db", 0), ("web-1", 80)]
    );
    assert_eq!((&*services[1].tags[0], &*services[1].checks[0].output), ("blue", "tired"));
    assert_eq!(registry.lock().services()["db"].name.as_ref().map(|host| &*host.name), Some("localhost"));
}

#[tokio::test]
async fn the_document_of_an_earlier_release_is_migrated() {
    let dir = tempfile::tempdir().expect("a directory");
    register(&registry(&dir), r#"{"Name": "from-before-a-downgrade"}"#).await.expect("registers");
    store(&dir).save_legacy_registrations(DOCUMENT).expect("writes");
    for _ in 0..2 {
        let registry = registry(&dir);
        assert_fixture_restored(&registry);
        registry.persist().await.expect("writes");
    }
    assert_eq!(store(&dir).legacy_registrations().expect("reads"), None);
}

#[tokio::test]
async fn the_last_service_of_an_earlier_release_stays_deregistered() {
    let dir = tempfile::tempdir().expect("a directory");
    let document = br#"{"services": [[{"ID": "db", "Name": "db"}, null]], "checks": []}"#;
    store(&dir).save_legacy_registrations(document).expect("writes");
    registry(&dir).deregister("db").await.expect("it is known");
    assert_eq!(states(&registry(&dir)), []);
}

#[tokio::test]
async fn stored_records_are_restored_and_an_unreadable_one_is_skipped() {
    let dir = tempfile::tempdir().expect("a directory");
    let records = ["", "db", "web-1", "broken"].into_iter().zip(RECORDS.lines().chain(["{"]));
    let records: Vec<_> = records.map(|(owner, record)| (owner.to_owned(), Some(record.into()))).collect();
    store(&dir).change_registrations(&records).expect("writes");
    assert_fixture_restored(&registry(&dir));
}
