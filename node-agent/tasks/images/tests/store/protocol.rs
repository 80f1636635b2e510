//! The distribution protocol: authentication, redirects, rate limits, mirrors and platforms.

use crate::common::{TestStore, image, login, request, texts};
use crate::mock::{Answer, Registry, body, status};
use docker_client::{Auth, RegistryCredentials};
use images::{RegistrySettings, Request};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use test_images::{Image, MediaTypes};

/// `ann:secret`
const BASIC: &str = "Basic YW5uOnNlY3JldA==";

/// A registry that wants a token, and the service that issues it.
fn with_tokens() -> (Registry, Registry) {
    let registry = Registry::start();
    let tokens = Registry::start();
    let challenge = format!(r#"www-authenticate: Bearer realm="http://{}/token",service="a, b""#, tokens.host);
    registry.intercept(move |call| if call.authorization == "Bearer t0k" { None } else { status(401, &challenge) });
    tokens.intercept(|call| match (call.authorization.as_str(), call.body.contains("refresh_token=r3f")) {
        (BASIC, _) => body(r#"{"token":"t0k"}"#),
        (_, true) => body(r#"{"access_token":"t0k"}"#),
        _ => status(401, ""),
    });
    (registry, tokens)
}

#[test]
#[ignore = "needs root"]
fn a_token_is_fetched_once_with_a_password_or_an_identity_token() {
    let (registry, tokens) = with_tokens();
    let name = registry.publish("1", &[&image(&["a", "b"])]);
    TestStore::new().assert_refuses(Request { auth: login("ann", "wrong"), ..request(&name) }, "access denied");

    let fetched = TestStore::new().fetch(Request { auth: login("ann", "secret"), ..request(&name) });
    assert_eq!(fetched.unwrap().lease.layers.len(), 2);
    let asked: Vec<String> = tokens.calls("").into_iter().map(|call| call.target).collect();
    assert_eq!(asked, ["/token?scope=repository%3Ateam%2Fapp%3Apull&service=a%2C+b"; 2]);

    let auth = Some(Auth { identity_token: "r3f".to_owned(), ..Auth::default() });
    TestStore::new().fetch(Request { auth, ..request(&name) }).unwrap();
}

#[test]
#[ignore = "needs root"]
fn the_nodes_credentials_are_used_for_all_namespaces() {
    let (registry, _tokens) = with_tokens();
    let name = registry.publish("1", &[&image(&["a"])]);
    let node = TestStore::new();
    let config = node.dir.path().join("config.json");
    std::fs::write(&config, format!(r#"{{"auths":{{"{}":{{"auth":"YW5uOnNlY3JldA=="}}}}}}"#, registry.host)).unwrap();
    let node_credentials = RegistryCredentials { config: Some(config), helper: None };
    assert_eq!(node.fetch(Request { node_credentials, ..request(&name) }).unwrap().lease.image.namespace, None);
}

#[test]
#[ignore = "needs root"]
fn refused_credentials_are_dropped_only_on_request() {
    let registry = Registry::start();
    let challenge = format!(r#"www-authenticate: Bearer realm="http://{}/token""#, registry.host);
    registry.intercept(move |call| match (call.target.starts_with("/token"), call.authorization.as_str()) {
        (true, "") => body(r#"{"token":"public"}"#),
        (false, "Bearer public") => None,
        _ => status(401, &challenge),
    });
    let name = registry.publish("1", &[&image(&["a"])]);
    let node = TestStore::new();
    node.assert_refuses(Request { auth: login("ann", "old"), ..request(&name) }, "access denied");
    let fetched = node.fetch(Request { auth: login("ann", "old"), auth_soft_fail: true, ..request(&name) });
    assert_eq!(fetched.unwrap().lease.image.namespace, None);
}

#[test]
#[ignore = "needs root"]
fn a_redirect_to_another_host_carries_no_credentials() {
    let registry = Registry::start();
    let storage = Registry::start();
    let image = image(&["a"]);
    let name = registry.publish("1", &[&image]);
    storage.publish("1", &[&image]);
    let elsewhere = storage.host.clone();
    registry.intercept(move |call| match call.target.contains("/blobs/") {
        _ if call.authorization != BASIC => status(401, r#"www-authenticate: Basic realm="x""#),
        true => status(307, &format!("location: http://{elsewhere}{}", call.target)),
        false => None,
    });
    let node = TestStore::new();
    assert_eq!(texts(&node.fetch(Request { auth: login("ann", "secret"), ..request(&name) }).unwrap()), ["a"]);
    assert_eq!(storage.calls("").iter().map(|call| &call.authorization).collect::<Vec<_>>(), ["", ""]);

    registry.intercept(|call| status(302, &format!("location: {}", call.target)));
    node.assert_refuses(Request { force: true, ..request(&name) }, "redirects more than 10 times");
}

#[test]
#[ignore = "needs root"]
fn a_rate_limit_is_waited_for_unless_it_lasts_too_long() {
    let registry = Registry::start();
    let name = registry.publish("1", &[&image(&["a"])]);
    let opens_at = Instant::now() + Duration::from_secs(2);
    registry.intercept(move |_| if Instant::now() < opens_at { status(429, "retry-after: 2") } else { None });
    let node = TestStore::new();
    node.fetch(request(&name)).unwrap();
    assert!(registry.calls("/manifests/").len() <= 2, "it has asked again too early");

    registry.intercept(|_| status(429, "retry-after: 21600"));
    node.assert_refuses(Request { force: true, ..request(&name) }, "asks to wait 21600s");
}

#[test]
#[ignore = "needs root"]
fn a_broken_download_and_a_failing_server_are_retried() {
    let registry = Registry::start();
    let image = image(&["a"]);
    let name = registry.publish("1", &[&image]);
    let attempts = AtomicUsize::new(0);
    registry.intercept(move |call| {
        match call.target.contains(&image.layers[0].digest).then(|| attempts.fetch_add(1, Ordering::SeqCst)) {
            Some(0) => Some(Answer::Broken),
            Some(1) => status(503, ""),
            _ => None,
        }
    });
    let node = TestStore::new();
    assert_eq!(texts(&node.fetch(request(&name)).unwrap()), ["a"]);
}

#[test]
#[ignore = "needs root"]
fn mirrors_come_first_and_get_no_credentials_of_the_task() {
    let [registry, empty, mirror] = [(); 3].map(|()| Registry::start());
    let name = registry.publish("1", &[&image(&["origin"])]);
    let only_at_origin = registry.publish("2", &[&image(&["second"])]);
    mirror.publish("1", &[&image(&["mirror"])]);
    empty.intercept(|_| status(401, r#"www-authenticate: Basic realm="x""#));
    let mut node = TestStore::new();
    let mirrors = vec![format!("http://{}", empty.host), format!("http://{}/v2/cache/", mirror.host)];
    node.configure(&registry.host, RegistrySettings { mirrors, ..RegistrySettings::default() });
    assert_eq!(texts(&node.fetch(Request { auth: login("ann", "secret"), ..request(&name) }).unwrap()), ["mirror"]);
    assert_eq!(texts(&node.fetch(request(&only_at_origin)).unwrap()), ["second"]);
    assert!(empty.calls("").iter().all(|call| call.authorization.is_empty()));
    assert_eq!(mirror.calls("/v2/cache/team/app/manifests/1").len(), 1);
}

#[test]
#[ignore = "needs root"]
fn the_nodes_platform_is_chosen_from_an_index() {
    let registry = Registry::start();
    for media_types in [MediaTypes::Docker, MediaTypes::Oci] {
        let [mut other, mut own] = [image(&["other"]), image(&["own"])];
        other.architecture = "s390x";
        other.media_types = media_types;
        own.media_types = media_types;
        let node = TestStore::new();
        let fetched = node.fetch(request(&registry.publish("1", &[&other, &own]))).unwrap();
        assert_eq!(texts(&fetched), ["own"]);
        assert_eq!(fetched.lease.image.digest, Image::index(&[&other, &own]).digest);
        let by_digest = format!("{}/team/app@{}", registry.host, fetched.lease.image.digest);
        assert_eq!(texts(&node.fetch(request(&by_digest)).unwrap()), ["own"]);
    }
}
