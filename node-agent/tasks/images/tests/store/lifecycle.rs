//! When images are pulled again, shared and removed.

use crate::common::{TestStore, image, noise, request, texts};
use crate::mock::{Registry, status};
use images::{Request, Thresholds};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;
use test_images::Layer;

const NEVER: Thresholds = Thresholds { disk_usage_max: 100.0, inode_usage_max: 100.0 };

fn tags(node: &TestStore) -> Vec<String> {
    node.store().list().unwrap().iter().map(|listed| listed.image.name.rsplit(':').next().unwrap().to_owned()).collect()
}

#[test]
#[ignore = "needs root"]
fn only_latest_and_forced_pulls_ask_the_registry_again() {
    let registry = Registry::start();
    let node = TestStore::new();
    let publish = |text| ["1", "latest"].map(|tag| registry.publish(tag, &[&image(&["base", text])]));
    let [fixed, latest] = publish("old");
    let running = [&fixed, &latest].map(|name| node.fetch(request(name)).unwrap());
    publish("new");
    assert_eq!(texts(&node.fetch(request(&fixed)).unwrap()), ["base", "old"]);
    assert_eq!(texts(&node.fetch(request(&latest)).unwrap()), ["base", "new"]);
    assert_eq!(texts(&node.fetch(Request { force: true, ..request(&fixed) }).unwrap()), ["base", "new"]);
    assert_eq!(registry.calls(&image(&["base"]).layers[0].digest).len(), 1, "a layer is downloaded once");

    registry.intercept(|_| status(403, ""));
    let cached = node.fetch(request(&latest)).unwrap();
    assert_eq!(texts(&cached), ["base", "new"]);
    assert!(cached.warning.as_ref().unwrap().contains("may be outdated"));
    node.assert_refuses(Request { force: true, ..request(&latest) }, "access denied");

    drop(cached);
    assert_eq!(node.store().prune(Duration::ZERO).unwrap().images.len(), 2);
    assert_eq!(texts(&running[1]), ["base", "old"], "an image stays while it is used, even if its tag has moved");
    drop(running);
    node.store().prune(Duration::ZERO).unwrap();
    assert_eq!(node.content(), Vec::<PathBuf>::new());
}

#[test]
#[ignore = "needs root"]
fn concurrent_requests_share_one_download() {
    let registry = Registry::start();
    let image = image(&["a"]);
    let name = registry.publish("latest", &[&image]);
    let node = TestStore::new();
    std::thread::scope(|scope| {
        for _ in 0..10 {
            scope.spawn(|| assert_eq!(texts(&node.fetch(request(&name)).unwrap()), ["a"]));
        }
    });
    assert_eq!(registry.calls(&image.layers[0].digest).len(), 1);
}

#[test]
#[ignore = "needs root"]
fn layers_that_were_not_synced_before_a_reboot_are_pulled_again() {
    let registry = Registry::start();
    let node = TestStore::new();
    let synced = registry.publish("synced", &[&image(&["a"])]);
    let unsynced = registry.publish("unsynced", &[&image(&["b"])]);
    node.fetch(request(&synced)).unwrap();
    node.store().collect_garbage(NEVER, None).unwrap();
    let root = node.fetch(request(&unsynced)).unwrap().lease.layers[0].clone();

    // A power failure empties the file, and changes the boot's id.
    fs::write(root.join("text"), "").unwrap();
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    for record in node.content().iter().map(|dir| dir.join("layer.json")).filter(|record| record.exists()) {
        fs::write(&record, fs::read_to_string(&record).unwrap().replace(boot.trim(), "earlier")).unwrap();
    }
    assert_eq!(tags(&node), ["synced"]);
    assert_eq!(texts(&node.fetch(request(&unsynced)).unwrap()), ["b"]);
}

/// A file system of 16 MiB.
struct SmallDisk(PathBuf);

impl Drop for SmallDisk {
    fn drop(&mut self) {
        unmount(&self.0, UnmountFlags::DETACH).unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn unused_images_make_room_when_the_disk_fills() {
    let registry = Registry::start();
    let node = TestStore::new();
    mount("tmpfs", node.dir.path(), "tmpfs", MountFlags::empty(), c"size=16m").unwrap();
    let _disk = SmallDisk(node.dir.path().to_owned());
    let [first, second, third] = [1, 2, 3].map(|number| {
        let layer = Layer::default().file("large", 0o644, noise(number, 6 << 20));
        registry.publish(&number.to_string(), &[&image(&["base"]).layer(layer)])
    });
    let making_room = |name| Request { remove_unused_after: Some(Duration::ZERO), ..request(name) };

    let [first_in_use, second_in_use] = [&first, &second].map(|name| node.fetch(request(name)).unwrap());
    node.assert_refuses(making_room(&third), "is full; free space there");
    drop(first_in_use);
    node.assert_refuses(request(&third), "is full");
    node.fetch(making_room(&third)).unwrap();
    drop(second_in_use);
    assert_eq!(tags(&node).len(), 2);

    // The least recently used image goes, and only as many as are needed.
    let half = Thresholds { disk_usage_max: 50.0, ..NEVER };
    assert!(node.store().collect_garbage(half, Some(Duration::from_secs(3600))).unwrap().images.is_empty());
    assert!(node.store().collect_garbage(NEVER, Some(Duration::ZERO)).unwrap().images.is_empty());
    node.fetch(request(&third)).unwrap();
    node.store().collect_garbage(half, Some(Duration::ZERO)).unwrap();
    assert_eq!(tags(&node), ["3"]);
}
