//! Volumes in a temporary directory, with a shell script as the external plugin.

use super::*;
use agent_core::node::store::Store;
use model::NodeId;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use tempfile::TempDir;

const PLUGIN: &str = r#"#!/bin/sh
[ "$1" = fingerprint ] || echo "$1 $DHV_NAMESPACE $DHV_PARAMETERS" >> "$DHV_PLUGIN_DIR/../calls"
case "$1:$DHV_VOLUME_NAME" in
fingerprint:) echo '{"version": "1.2.3"}' ;;
create:full) echo '{"error": "the pool is full"}'; exit 1 ;;
create:*) mkdir -p "$DHV_VOLUMES_DIR/x"; echo "{\"path\": \"$DHV_VOLUMES_DIR/x\", \"bytes\": $DHV_CAPACITY_MIN_BYTES}" ;;
delete:data) rmdir "$DHV_CREATED_PATH" ;;
esac
"#;

/// An agent's volumes after its start. `shared` is the directory below which paths may be registered.
async fn start(root: &TempDir) -> HostVolumes {
    let mut config = AgentConfig::for_address([10, 77, 0, 11].into());
    config.data_dir = root.path().join("data");
    config.tasks.dynamic_volumes.register_dirs = vec![root.path().join("shared")];
    fs::create_dir_all(&config.data_dir).unwrap();
    let store = Store::open(&config.data_dir.join("state.redb")).unwrap();
    let description = NodeDescription::new(&config, NodeId::from_random(1), store).unwrap();
    let volumes = HostVolumes::open(&config, Arc::new(description));
    volumes.refresh(&BTreeMap::new()).await;
    volumes
}

fn id(number: u128) -> HostVolumeId {
    HostVolumeId::from_random(number)
}

fn volume(name: &str, plugin: &str, parameters: &[(&str, &str)]) -> NodeVolume {
    let parameters = parameters.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    NodeVolume { namespace: "prod".into(), name: name.into(), plugin: plugin.into(), parameters, ..Default::default() }
}

fn offered(volumes: &HostVolumes) -> Vec<String> {
    volumes.0.description.node().inventory.dynamic_volumes.keys().cloned().collect()
}

#[tokio::test]
async fn a_directory_survives_a_restart_and_is_deleted_with_its_data() {
    let root = tempfile::tempdir().unwrap();
    let created = start(&root).await.put(id(1), volume("data", "mkdir", &[("mode", "0750")])).await.unwrap();
    let dir = Path::new(&created.path);
    assert_eq!(dir.metadata().unwrap().mode() & 0o7777, 0o750);
    fs::write(root.path().join("outside"), "kept").unwrap();
    symlink(root.path(), dir.join("link")).unwrap();

    let volumes = start(&root).await;
    assert_eq!(offered(&volumes), ["data"]);
    volumes.delete(id(1), "data").await.unwrap();
    volumes.delete(id(1), "data").await.unwrap();
    assert!(!dir.exists() && root.path().join("outside").exists() && offered(&volumes).is_empty());
}

#[tokio::test]
async fn a_missing_directory_is_unavailable_until_it_returns() {
    let root = tempfile::tempdir().unwrap();
    let created = start(&root).await.put(id(1), volume("data", "mkdir", &[])).await.unwrap();
    fs::remove_dir(&created.path).unwrap();
    fs::write(root.path().join(format!("data/host_volume_state/{}.json", id(2))), "{").unwrap();
    let volumes = start(&root).await;
    assert!(offered(&volumes).is_empty() && !Path::new(&created.path).exists());
    fs::create_dir(&created.path).unwrap();
    assert!(volumes.refresh(&BTreeMap::new()).await.is_empty());
    volumes.withdraw_if_missing(Path::new(&created.path));
    assert_eq!(offered(&volumes), ["data"]);

    fs::remove_dir(&created.path).unwrap();
    volumes.withdraw_if_missing(Path::new(&created.path));
    assert!(offered(&volumes).is_empty());
}

#[tokio::test]
async fn invalid_parameters_create_nothing_and_keep_an_existing_volume() {
    let root = tempfile::tempdir().unwrap();
    let volumes = start(&root).await;
    let existing = volumes.put(id(1), volume("data", "mkdir", &[])).await.unwrap();
    for parameter in [("mode", "rwx"), ("mode", "17777"), ("uid", "-1"), ("gid", "4294967295"), ("owner", "me")] {
        for (number, name) in [(1, "data"), (2, "new")] {
            let error = volumes.put(id(number), volume(name, "mkdir", &[parameter])).await.unwrap_err();
            assert!(matches!(&error, HostVolumeError::Parameter { name, .. } if name == parameter.0), "{error}");
        }
    }
    assert!(Path::new(&existing.path).is_dir());
    assert_eq!(fs::read_dir(root.path().join("data/host_volumes")).unwrap().count(), 1);
}

#[tokio::test]
async fn only_allowed_directories_are_registered_and_their_data_stay() {
    let root = tempfile::tempdir().unwrap();
    let volumes = start(&root).await;
    for dir in ["shared/a/inner", "private"] {
        fs::create_dir_all(root.path().join(dir)).unwrap();
    }
    symlink(root.path().join("private"), root.path().join("shared/link")).unwrap();
    let at =
        |name, path: &str| NodeVolume { path: root.path().join(path).display().to_string(), ..volume(name, "", &[]) };
    volumes.put(id(1), at("a", "shared/a")).await.unwrap();
    for (path, expected) in [
        ("private", "is outside"),
        ("absent", "is outside"),
        ("shared/../private", "is outside"),
        ("shared/link", "is outside"),
        ("shared/a/inner", "another host volume"),
        ("shared", "another host volume"),
        ("shared/absent", "failed to open"),
    ] {
        let error = volumes.put(id(2), at("b", path)).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{path}: {error}");
    }
    volumes.delete(id(1), "a").await.unwrap();
    assert!(root.path().join("shared/a/inner").is_dir());
}

#[tokio::test]
async fn a_plugin_creates_restores_and_deletes_volumes() {
    let root = tempfile::tempdir().unwrap();
    let plugins = root.path().join("data/host_volume_plugins");
    fs::create_dir_all(&plugins).unwrap();
    // Written by another process: a file that this one has open for writing cannot be executed.
    let script = r#"printf %s "$0" > "$1""#;
    std::process::Command::new("sh").args(["-c", script, PLUGIN]).arg(plugins.join("lvm")).status().unwrap();
    fs::set_permissions(plugins.join("lvm"), fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(plugins.join("lvm.conf"), "").unwrap();

    let volumes = start(&root).await;
    let attributes = volumes.0.description.node().attributes.clone();
    let found: Vec<_> = attributes.iter().filter(|(key, _)| key.starts_with("plugins.host_volume.")).collect();
    assert_eq!((found.len(), found[0].1.as_str()), (2, "1.2.3"));
    let request = NodeVolume { capacity_min: 4096, ..volume("data", "lvm", &[("a", "b")]) };
    let created = volumes.put(id(1), request).await.unwrap();
    assert_eq!(created.capacity, 4096);
    let error = volumes.put(id(2), volume("full", "lvm", &[])).await.unwrap_err();
    assert_eq!(error.to_string(), "host volume plugin lvm failed to create the volume: the pool is full");
    drop(volumes);

    let volumes = start(&root).await;
    assert_eq!(offered(&volumes), ["data"]);
    volumes.delete(id(1), "data").await.unwrap();
    assert!(!Path::new(&created.path).exists());
    let calls = fs::read_to_string(root.path().join("data/calls")).unwrap();
    let create = r#"create prod {"a":"b"}"#;
    let delete = r#"delete prod {"a":"b"}"#;
    assert_eq!(calls.lines().collect::<Vec<_>>(), [create, "create prod null", "delete prod null", create, delete]);
}

#[tokio::test]
async fn each_step_of_a_handover_holds_after_a_restart() {
    let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let original = start(&old).await.put(id(1), volume("data", "mkdir", &[])).await.unwrap();
    let copy = start(&new).await.begin_copy(id(1), NodeVolume { generation: 7, ..original.clone() }).unwrap();
    start(&new).await.activate_copy(id(1), 7).unwrap_err();
    start(&new).await.complete_copy(id(1), 7).unwrap();
    assert!(offered(&start(&new).await).is_empty());
    assert_eq!(start(&old).await.successor_of(id(1)).unwrap(), None);

    let successor = Successor { node: NodeId::from_random(2), generation: 7 };
    start(&old).await.release(id(1), successor).unwrap();
    assert!(offered(&start(&old).await).is_empty());
    assert_eq!(start(&old).await.successor_of(id(1)).unwrap(), Some(successor));

    start(&new).await.activate_copy(id(1), 7).unwrap();
    // A leader that is behind must not remove the volume.
    start(&new).await.discard_copy(id(1), 7).unwrap();
    std::fs::write(Path::new(&original.path).join("last-writes"), "").unwrap();
    start(&old).await.set_copy_aside(id(1), 0).unwrap();
    assert!(Path::new(&format!("{}.deleted/last-writes", original.path)).exists());
    assert_eq!(offered(&start(&new).await), ["data"]);
    assert!(copy.exists() && !Path::new(&original.path).exists());

    // A damaged record is repaired by creating the volume again, and a mistake in that costs no data.
    fs::write(start(&new).await.record_file(id(1)), "").unwrap();
    start(&new).await.put(id(1), volume("data", "mkdir", &[("mode", "wrong")])).await.unwrap_err();
    let repaired = start(&new).await.put(id(1), volume("data", "mkdir", &[])).await.unwrap();
    assert_eq!((Path::new(&repaired.path), repaired.generation), (copy.as_path(), 7));
}
