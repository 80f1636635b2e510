//! Pulls from registries that count, throttle or redirect them, over networks that cut connections.

use crate::common::{TestStore, image, login, noise, request, texts};
use crate::mock::{Answer, Registry, body, status};
use images::{RegistrySettings, Request};
use std::io::Read;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use test_images::Layer;

#[test]
#[ignore = "needs root"]
fn a_tag_that_has_not_moved_costs_no_pull() {
    let registry = Registry::start();
    let node = TestStore::new();
    let name = registry.publish("latest", &[&image(&["a"])]);
    for force in [false, false, true] {
        assert_eq!(node.fetch(Request { force, ..request(&name) }).unwrap().warning, None);
    }
    assert_eq!(registry.calls("/manifests/").iter().map(|call| call.is_head).collect::<Vec<_>>(), [false, true, true]);

    registry.publish("latest", &[&image(&["b"])]);
    registry.intercept(|call| status(405, "").filter(|_| call.is_head));
    assert_eq!(texts(&node.fetch(request(&name)).unwrap()), ["b"], "a registry without HEAD");
}

#[test]
#[ignore = "needs root"]
fn a_local_image_is_used_at_once_while_the_registry_refuses() {
    let registry = Registry::start();
    let node = TestStore::new();
    let name = registry.publish("latest", &[&image(&["a"])]);
    node.fetch(request(&name)).unwrap();
    registry.intercept(|_| status(429, "retry-after: 1"));
    assert!(node.fetch(request(&name)).unwrap().warning.unwrap().contains("limits the rate"));
    assert_eq!(registry.calls("/manifests/").len(), 2);
}

#[test]
#[ignore = "needs root"]
fn a_tag_is_resolved_again_once_its_image_has_gone_unused() {
    let registry = Registry::start();
    let node = TestStore::new();
    let name = registry.publish("stable", &[&image(&["old"])]);
    let fetch = |delay| node.fetch(Request { remove_unused_after: Some(delay), ..request(&name) }).unwrap();
    let running = fetch(Duration::ZERO);
    registry.publish("stable", &[&image(&["new"])]);
    assert_eq!(texts(&fetch(Duration::ZERO)), ["old"], "it is in use");
    drop(running);
    assert_eq!(texts(&fetch(Duration::from_secs(3600))), ["old"]);
    assert_eq!(texts(&fetch(Duration::ZERO)), ["new"]);
}

#[test]
#[ignore = "needs root"]
fn a_layer_arrives_through_connections_that_end_early() {
    let registry = Registry::start();
    let image = image(&[]).layer(Layer::default().file("noise", 0o644, noise(1, 1_000_000)));
    let name = registry.publish("1", &[&image]);
    let layer = image.layers[0].digest.clone();
    registry.intercept(move |call| call.target.contains(&layer).then_some(Answer::Cut(100_000)));
    TestStore::new().fetch(request(&name)).unwrap();
    let offsets: Vec<usize> = registry.calls(&image.layers[0].digest).iter().map(|call| call.offset).collect();
    assert!(offsets.len() > 10 && offsets.is_sorted(), "{offsets:?}");
}

#[test]
#[ignore = "needs root"]
fn a_timeout_a_missing_length_and_a_refused_range_do_not_fail_a_pull() {
    let registry = Registry::start();
    let image = image(&[]).layer(Layer::default().file("noise", 0o644, noise(1, 1_000_000)));
    let name = registry.publish("1", &[&image]);
    let layer = image.layers[0].digest.clone();
    let calls = AtomicUsize::new(0);
    registry.intercept(move |call| match call.target.contains(&layer).then(|| calls.fetch_add(1, SeqCst))? {
        0 => status(408, ""),
        1 => Some(Answer::Cut(100_000)),
        2 => Some(Answer::WithoutLength(200_000)),
        _ => status(416, "").filter(|_| call.offset > 0),
    });
    TestStore::new().fetch(request(&name)).unwrap();
}

#[test]
#[ignore = "needs root"]
fn a_broken_handshake_is_repeated_and_not_taken_for_plain_http() {
    let storage = TcpListener::bind("127.0.0.1:0").unwrap();
    let location = format!("location: https://{}/blob", storage.local_addr().unwrap());
    let handshakes = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&handshakes);
    std::thread::spawn(move || {
        for mut stream in storage.incoming().flatten() {
            counter.fetch_add(1, SeqCst);
            let _ = stream.read(&mut [0; 4096]);
        }
    });
    let registry = Registry::start();
    let name = registry.publish("1", &[&image(&["a"])]);
    registry.intercept(move |call| status(307, &location).filter(|_| call.target.contains("/blobs/")));
    let error = TestStore::new().fetch(request(&name)).unwrap_err();
    assert!(!error.contains("insecure"), "{error}");
    assert_eq!(handshakes.load(SeqCst), 4);
}

#[test]
#[ignore = "needs root"]
fn a_rate_limit_without_a_time_is_outlasted() {
    let registry = Registry::start();
    let name = registry.publish("1", &[&image(&["a"])]);
    let refused = AtomicUsize::new(0);
    registry.intercept(move |_| status(429, "").filter(|_| refused.fetch_add(1, SeqCst) < 4));
    TestStore::new().fetch(request(&name)).unwrap();
}

#[test]
#[ignore = "needs root"]
fn the_challenge_of_another_host_is_answered_without_the_login() {
    let front = Registry::start();
    let real = Registry::start();
    let name = front.publish("1", &[&image(&["a"])]);
    real.publish("1", &[&image(&["a"])]);
    let host = real.host.clone();
    let challenge = format!(r#"www-authenticate: Bearer realm="http://{host}/token""#);
    front.intercept(move |call| status(307, &format!("location: http://{host}{}", call.target)));
    real.intercept(move |call| match call.authorization.as_str() {
        _ if call.target.starts_with("/token") => body(r#"{"token":"anonymous"}"#),
        "Bearer anonymous" => None,
        _ => status(401, &challenge),
    });
    let node = TestStore::new();
    let fetched = node.fetch(Request { auth: login("ann", "secret"), ..request(&name) });
    assert_eq!(texts(&fetched.unwrap()), ["a"]);
    assert!(real.calls("").iter().all(|call| !call.authorization.starts_with("Basic")));
}

#[test]
#[ignore = "needs root"]
fn the_path_of_a_mirror_may_leave_out_v2() {
    let registry = Registry::start();
    let mirror = Registry::start();
    let mut node = TestStore::new();
    mirror.publish("1", &[&image(&["a"])]);
    mirror.intercept(|call| status(404, "").filter(|_| !call.target.starts_with("/cache/v2/")));
    let mirrors = vec![format!("http://{}/cache", mirror.host)];
    node.configure(&registry.host, RegistrySettings { mirrors, ..RegistrySettings::default() });
    assert_eq!(texts(&node.fetch(request(&format!("{}/team/app:1", registry.host))).unwrap()), ["a"]);
}

#[test]
#[ignore = "needs root"]
fn an_index_is_believed_about_the_platform() {
    let registry = Registry::start();
    let native = image(&["a"]);
    let mut cross_built = native.clone();
    cross_built.architecture = "s390x";
    registry.publish("manifest", &[&cross_built]);
    let index = test_images::Image::index(&[&cross_built]).bytes;
    let index = String::from_utf8_lossy(&index).replace("s390x", native.architecture);
    registry.intercept(move |call| body(index.clone()).filter(|_| call.target.ends_with("/manifests/1")));
    assert_eq!(texts(&TestStore::new().fetch(request(&format!("{}/team/app:1", registry.host))).unwrap()), ["a"]);
}
