//! Each failure has a clear cause, leaves no part of the image, and touches nothing outside the store.

use crate::common::{TestStore, image, noise, read, request};
use crate::mock::{Answer, Registry, body};
use images::Request;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;
use test_images::Layer;
use wait::{Limit, wait_for};

#[test]
#[ignore = "needs root"]
fn content_with_another_digest_is_refused() {
    let registry = Registry::start();
    let genuine = image(&["base", "genuine"]);
    let other = image(&["base", "changed"]);
    let name = registry.publish("1", &[&genuine]);
    let by_digest = format!("{}/team/app@{}", registry.host, genuine.manifest().digest);
    let mut flipped = genuine.layers[1].bytes.to_vec();
    flipped[20] ^= 0xff;
    let shorter = image(&[""]).layers[0].bytes.to_vec();
    for (name, digest, content) in [
        (&name, genuine.layers[1].digest.clone(), flipped),
        (&name, genuine.config_blob().digest, other.config_blob().bytes.to_vec()),
        (&by_digest, genuine.manifest().digest, other.manifest().bytes.to_vec()),
    ] {
        let expected = format!("digest mismatch: expected {digest}");
        registry.intercept(move |call| if call.target.contains(&digest) { body(content.clone()) } else { None });
        TestStore::new().assert_refuses(request(name), &expected);
    }

    // A layer that ends early is taken for a cut download, and asked for again.
    let expected = format!("{} bytes are missing", genuine.layers[1].bytes.len() - shorter.len());
    let digest = genuine.layers[1].digest.clone();
    registry.intercept(move |call| if call.target.contains(&digest) { body(shorter.clone()) } else { None });
    TestStore::new().assert_refuses(request(&name), &expected);
}

#[test]
#[ignore = "needs root"]
fn no_entry_reaches_outside_its_layer() {
    let registry = Registry::start();
    let node = TestStore::new();
    let outside = node.dir.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("file"), "untouched").unwrap();
    let state = || {
        let file = fs::metadata(outside.join("file")).unwrap();
        (
            fs::read_dir(&outside).unwrap().count(),
            file.mode(),
            file.uid(),
            file.nlink(),
            file.mtime(),
            read(&outside, "file"),
        )
    };
    let before = state();
    let absolute = outside.to_str().unwrap();
    let relative = format!("{}{absolute}", "../".repeat(12));
    let new = || Layer::default().owner(7, 7);

    for (layer, reason) in [
        (new().file(&format!("{relative}/file"), 0o666, "x"), "is outside the image's root"),
        (new().symlink("link", absolute).file("link/file", 0o666, "x"), "leads through a link"),
        (new().symlink("link", &relative).file("link/new", 0o666, "x"), "leads through a link"),
        (new().symlink("link", absolute).file("link/.wh.file", 0, ""), "leads through a link"),
        (new().hard_link("link", 0o666, &format!("{absolute}/file")), "hard link to a file outside"),
        (new().hard_link("link", 0o666, &format!("{relative}/file")), "hard link to a file outside"),
        (new().symlink("a", absolute).hard_link("b", 0o666, "a/file"), "leads through a link"),
        (new().symlink("a", "a").file("a/file", 0o666, "x"), "too many links"),
        (new().file(".wh...", 0, ""), "whiteout for no file"),
        (new().file(&"d/".repeat(300), 0o644, ""), "nested too deeply"),
    ] {
        node.assert_refuses(request(&registry.publish("1", &[&image(&["base"]).layer(layer)])), reason);
    }

    // These are harmless, because a link in the last place is replaced and never followed.
    let target = format!("{absolute}/file");
    let replacing = new().symlink("a", &target).file("a", 0o666, "x").symlink("b", &target).hard_link("c", 0o666, "b");
    let replacing = replacing.symlink("d", absolute).dir("d", 0o777).file(&target, 0o666, "x");
    node.fetch(request(&registry.publish("1", &[&image(&[]).layer(replacing)]))).unwrap();
    assert_eq!(state(), before);
}

#[test]
#[ignore = "needs root"]
fn an_image_cannot_expand_beyond_the_limit() {
    let registry = Registry::start();
    let mut node = TestStore::new();
    node.settings.image_bytes_max = 1 << 20;
    let zeros = |name: &str, bytes: usize| Layer::default().file(name, 0o644, vec![0; bytes]);
    let many_files = (0..500).fold(Layer::default(), |layer, number| layer.file(&number.to_string(), 0o644, ""));
    for image in [
        image(&[]).layer(zeros("a", 8 << 20)),
        image(&[]).layer(zeros("a", 700 << 10)).layer(zeros("b", 700 << 10)),
        image(&[]).layer(many_files),
    ] {
        node.assert_refuses(request(&registry.publish("1", &[&image])), "expands to more than 1 MiB");
    }
}

#[test]
fn names_and_platforms_that_do_not_exist_are_explained() {
    let registry = Registry::start();
    let node = TestStore::new();
    let [mut first, mut second] = [image(&["a"]), image(&["b"])];
    first.architecture = "s390x";
    second.architecture = "riscv64";
    node.assert_refuses(request(&registry.publish("1", &[&first, &second])), "only for linux/s390x, linux/riscv64");
    node.assert_refuses(request(&registry.publish("2", &[&first])), "only for linux/s390x");
    node.assert_refuses(request(&format!("{}/team/app:3", registry.host)), "manifest unknown); check the image's name");
    node.assert_refuses(request("Not A Name"), "invalid name");
    registry.intercept(|_| body("<html>Sign in</html>"));
    node.assert_refuses(request(&format!("{}/team/app:3", registry.host)), "invalid manifest");
}

#[test]
#[ignore = "needs root"]
fn a_pull_that_times_out_or_is_dropped_leaves_nothing() {
    let registry = Registry::start();
    let image = image(&["base"]).layer(Layer::default().file("large", 0o644, noise(1, 1_000_000)));
    let name = registry.publish("1", &[&image]);
    let large = image.layers[1].digest.clone();
    registry.intercept(move |call| call.target.contains(&large).then_some(Answer::Stalled));
    let node = TestStore::new();
    node.assert_refuses(Request { timeout: Duration::from_millis(500), ..request(&name) }, "raise image_pull_timeout");

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
    let progress = Arc::<images::Progress>::default();
    let store = node.store();
    let fetching = runtime.spawn({
        let progress = Arc::clone(&progress);
        async move { store.fetch(request(&name), progress).await }
    });
    wait_for("half of the download", Limit::secs(20), || progress.to_string() == "0.5 of 1.0 MB, 1 of 2 layers");
    assert!(node.store().list().unwrap().is_empty());
    node.store().prune(Duration::ZERO).unwrap();
    assert_eq!(node.content().len(), 1, "pruning spares a pull in progress");
    fetching.abort();
    wait_for("the staging directory to go", Limit::secs(20), || node.content().is_empty());
}
