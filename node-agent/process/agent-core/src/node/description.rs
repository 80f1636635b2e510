//! How the node describes itself to the servers: its configuration, later changes by operators, and the
//! state of its drivers.
//!
//! Changes are published on a watch channel; the session passes them on at once.

use crate::config::{AgentConfig, NodeConfig};
use crate::datapath::WIREGUARD_META_KEY;
use crate::node::fingerprint::{self, Machine};
use crate::node::host_resources::{DirProber, HostResources};
use crate::node::store::{MetaChanges, Store, StoreError};
use crate::node::{disk_usage, driver_set, host_networks};
use model::Slots;
use model::job::DEFAULT_DISK_MB;
use model::node::CNI_ATTRIBUTE_PREFIX;
use model::node::dynamic_volume::plugin_attribute;
use model::node::topology::TOPOLOGY_KEYS;
use model::node::volume_backup::{VOLUME_DATA_ATTRIBUTE, VOLUME_DATA_VERSION, schedule_attribute, store_attribute};
use model::{CsiPlugin, Inventory, Node, NodeId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The meta keys that only the agent sets, besides those of the topology.
const OWN_KEYS: [&str; 3] = [WIREGUARD_META_KEY, Slots::PORTS_META_KEY, Slots::IDLE_TIMEOUT_META_KEY];

const DISK_CHANGE_MB_MIN: u64 = 64;
const MTU_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const META_KEYS_MAX: usize = 256;
const META_BYTES_MAX: usize = 32 << 10;

pub struct NodeDescription {
    state: Mutex<State>,
    node: watch::Sender<Arc<Node>>,
    store: Store,
    prober: DirProber,
}

struct State {
    config: AgentConfig,
    changes: MetaChanges,
    /// Disk space for allocations, including what existing ones use: the value at the agent's start,
    /// adjusted for space that was added or cleared since.
    disk_mb: u64,
    machine: Machine,
    /// The public key, if the node uses WireGuard.
    wireguard_key: Option<String>,
}

/// A node's metadata and its origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Meta {
    pub effective: BTreeMap<String, String>,
    pub configured: BTreeMap<String, String>,
    pub changes: MetaChanges,
}

#[derive(Debug, thiserror::Error)]
pub enum MetaError {
    #[error("invalid key `{0}`: expected 1 to 128 letters, digits, `.`, `_` and `-`")]
    InvalidKey(String),
    #[error("`{0}` is set by the agent and cannot be changed; choose another key")]
    ReservedKey(&'static str),
    #[error("too much dynamic metadata: the limit is {META_KEYS_MAX} keys and {META_BYTES_MAX} bytes")]
    TooLarge,
    #[error("failed to persist node metadata: {0}")]
    Store(#[from] StoreError),
}

impl NodeDescription {
    /// Describes the node. Fingerprints all drivers and scans the files of live allocations, which may take a
    /// moment.
    pub fn new(config: &AgentConfig, id: NodeId, store: Store) -> Result<Self, StoreError> {
        let (found, attributes) = driver_set::fingerprint_all(&driver_set::from_config(config));
        let prober = DirProber::default();
        let machine = Machine::detect(config, &prober);
        machine.host_resources.log_missing();
        let mut node = fingerprint::node(config, id, found, &machine.host_resources);
        node.attributes.extend(attributes);
        set_volume_attributes(&mut node, config);
        let disk_mb = for_allocations_mb(&config.data_dir, &store)?;
        if disk_mb < DEFAULT_DISK_MB && config.mode.runs_tasks() {
            let data_dir = config.data_dir.display();
            tracing::warn!(%data_dir, disk_mb, "disk is nearly full; no allocations are placed on this node until space is freed");
        }
        for name in host_networks::missing(config) {
            tracing::warn!(
                name,
                "host_network matches no address of this machine; jobs that require it are not placed here"
            );
        }
        let changes = store.meta_changes()?;
        let state = State { config: config.clone(), changes, disk_mb, machine, wireguard_key: None };
        (node.meta, node.resources) = (state.meta().effective, fingerprint::resources(disk_mb, &config.node.limits));
        Ok(Self { state: Mutex::new(state), node: watch::Sender::new(Arc::new(node)), store, prober })
    }

    pub fn watch(&self) -> watch::Receiver<Arc<Node>> {
        self.node.subscribe()
    }

    pub fn node(&self) -> Arc<Node> {
        Arc::clone(&self.node.borrow())
    }

    /// As it is after the latest reload.
    pub fn node_config(&self) -> config::NodeConfig {
        self.state.lock().config.node.clone()
    }

    pub fn meta(&self) -> Meta {
        self.state.lock().meta()
    }

    /// Changes metadata; persists the change before publishing it.
    pub fn change_meta(&self, requested: MetaChanges) -> Result<Meta, MetaError> {
        if let Some(key) = requested.keys().find(|key| !is_key(key)) {
            return Err(MetaError::InvalidKey(key.clone()));
        }
        let mut reserved = TOPOLOGY_KEYS.into_iter().chain(OWN_KEYS);
        if let Some(key) = reserved.find(|key| requested.contains_key(*key)) {
            return Err(MetaError::ReservedKey(key));
        }
        let mut state = self.state.lock();
        let mut changes = state.changes.clone();
        changes.extend(requested);
        let is_too_large = |changes: &MetaChanges| {
            let sizes = changes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, String::len));
            changes.len() > META_KEYS_MAX || sizes.sum::<usize>() > META_BYTES_MAX
        };
        // As in Nomad, a removed key stays listed. Unless it hides a configured one, that record is the first to go.
        if is_too_large(&changes) {
            changes.retain(|key, value| value.is_some() || state.config.node.meta.contains_key(key));
        }
        if is_too_large(&changes) {
            return Err(MetaError::TooLarge);
        }
        self.store.save_meta_changes(&changes)?;
        state.changes = changes;
        let meta = state.meta();
        self.publish(|node| node.meta.clone_from(&meta.effective));
        Ok(meta)
    }

    /// Applies what a running agent can change. Returns the settings that take effect only after a restart.
    pub fn reload(&self, reloaded_config: AgentConfig) -> Vec<&'static str> {
        let host_resources = HostResources::detect(&reloaded_config, &self.prober);
        host_resources.log_missing();
        let mut state = self.state.lock();
        let needing_restart = state.config.changes_needing_restart(&reloaded_config);
        state.config.consul.node_meta = reloaded_config.consul.node_meta;
        // A change of the pool or of the reserved cores needs a restart.
        state.config.node = NodeConfig {
            pool: state.config.node.pool.clone(),
            reserved_cores: state.config.node.reserved_cores.clone(),
            ..reloaded_config.node
        };
        state.machine.host_resources = host_resources;
        let meta = state.meta().effective;
        let config = &state.config;
        let resources = fingerprint::resources(state.disk_mb, &config.node.limits);
        let inventory = fingerprint::inventory(config, &state.machine.host_resources);
        self.publish(|node| {
            (node.meta, node.class, node.resources) = (meta, config.node.class.clone(), resources);
            replace_inventory(&mut node.inventory, inventory);
            set_volume_attributes(node, config);
        });
        needing_restart
    }

    /// Announces the node's public WireGuard key to the other nodes.
    pub fn set_wireguard_key(&self, key: String) {
        let mut state = self.state.lock();
        state.wireguard_key = Some(key);
        self.publish(|node| node.meta = state.meta().effective);
    }

    /// Sets the CSI plugins that the node's tasks serve.
    pub fn set_plugins(&self, plugins: BTreeMap<String, CsiPlugin>) {
        self.publish(|node| node.inventory.plugins = plugins);
    }

    pub fn set_dynamic_volumes(&self, volumes: BTreeMap<String, model::OfferedVolume>) {
        self.publish(|node| node.inventory.dynamic_volumes = volumes);
    }

    /// Replaces the attributes that begin with `prefix`. The keys of `attributes` are what follows that.
    pub fn set_attributes(&self, prefix: &str, attributes: BTreeMap<String, String>) {
        self.publish(|node| {
            node.attributes.retain(|key, _| !key.starts_with(prefix));
            node.attributes.extend(attributes.into_iter().map(|(key, value)| (format!("{prefix}{key}"), value)));
        });
    }

    /// Sets the host volume plugins that work, with their versions.
    pub fn set_host_volume_plugins(&self, versions: BTreeMap<String, String>) {
        let attribute = |(plugin, version): (String, String)| (plugin_attribute(&plugin), version);
        self.publish(|node| {
            node.attributes.retain(|key, _| !key.starts_with("plugins.host_volume."));
            node.attributes.extend(versions.into_iter().map(attribute));
        });
    }

    /// Updates the state of the drivers: a container engine may have come or gone.
    pub fn refresh_drivers(&self) {
        let config = self.state.lock().config.clone();
        let (found, mut attributes) = driver_set::fingerprint_all(&driver_set::from_config(&config));
        attributes.extend(fingerprint::driver_attributes(&found));
        self.publish(|node| {
            node.attributes.retain(|key, _| !key.starts_with("driver."));
            node.attributes.extend(attributes);
            node.drivers = found;
        });
    }

    /// Detects changes of memory, cores, disks, devices and addresses. Returns whether there were any.
    pub fn refresh_machine(&self) -> bool {
        // Without the lock, because an unresponsive file server delays this.
        let config = self.state.lock().config.clone();
        let machine = Machine::detect(&config, &self.prober);
        let mut state = self.state.lock();
        if state.config.node.host_volumes != config.node.host_volumes {
            // A reload has probed the new volumes meanwhile.
            return false;
        }
        let disk_mb = state.disk_mb.saturating_add(machine.disk_mb).saturating_sub(state.machine.disk_mb);
        let disk_mb = self.with_freed_space(&state.config.data_dir, disk_mb);
        if machine == state.machine && disk_mb == state.disk_mb {
            return false;
        }
        if machine.host_resources.missing != state.machine.host_resources.missing {
            machine.host_resources.log_missing();
        }
        (state.disk_mb, state.machine) = (disk_mb, machine);
        let attributes = fingerprint::machine_attributes(&state.config);
        let resources = fingerprint::resources(state.disk_mb, &state.config.node.limits);
        let inventory = fingerprint::inventory(&state.config, &state.machine.host_resources);
        self.publish(|node| {
            // An interface that is down reports no speed, and addresses and CNI networks may have been removed.
            let may_be_gone = |key: &str| {
                ["unique.network.speed", model::RoutedNode::FURTHER_ADDRESSES_ATTRIBUTE].contains(&key)
                    || key.starts_with(CNI_ATTRIBUTE_PREFIX)
            };
            node.attributes.retain(|key, _| !may_be_gone(key));
            node.attributes.extend(attributes);
            node.resources = resources;
            replace_inventory(&mut node.inventory, inventory);
        });
        true
    }

    /// Reports changes of the uplink's MTU sooner than [`Self::refresh_machine`] would: until other nodes know, what
    /// they send to this one may be too big.
    pub async fn follow_mtu(self: Arc<Self>) {
        const KEY: &str = "unique.network.mtu";
        let Some(uplink) = self.state.lock().config.uplink.clone() else { return };
        let further = self.state.lock().config.data_path.kernel_port_interfaces.clone();
        loop {
            // The network stack reports an uplink that is missing.
            if let Some(mtu) = super::fingerprint::mtu_attribute(&uplink, &further)
                && self.node().attributes.get(KEY) != Some(&mtu)
            {
                self.add_attributes([(KEY.to_owned(), mtu)].into());
            }
            tokio::time::sleep(MTU_CHECK_INTERVAL).await;
        }
    }

    /// Raises the disk space if noticeably more has become free, for example because the disk was full when
    /// the agent started. Small changes are ignored, because each one is a message to the servers.
    fn with_freed_space(&self, data_dir: &Path, disk_mb: u64) -> u64 {
        let threshold_mb = (disk_mb / 10).max(DISK_CHANGE_MB_MIN);
        if fingerprint::free_disk_mb(&data_dir.join("alloc")) >= disk_mb.saturating_add(threshold_mb) {
            for_allocations_mb(data_dir, &self.store).unwrap_or(disk_mb)
        } else {
            disk_mb
        }
    }

    pub fn add_attributes(&self, more: BTreeMap<String, String>) {
        self.publish(|node| node.attributes.extend(more));
    }

    /// Sets an attribute, or removes it.
    pub fn set_attribute(&self, key: &str, value: Option<String>) {
        self.publish(|node| {
            node.attributes.remove(key);
            node.attributes.extend(value.map(|value| (key.to_owned(), value)));
        });
    }

    /// Publishes a change of the description, if it makes a difference.
    fn publish(&self, change: impl FnOnce(&mut Node)) {
        self.node.send_if_modified(|node| {
            let mut next = Node::clone(node);
            change(&mut next);
            let is_changed = next != **node;
            *node = Arc::new(next);
            is_changed
        });
    }
}

/// Tells the servers that the node can back up and move volumes, and which stores it has.
fn set_volume_attributes(node: &mut Node, config: &AgentConfig) {
    node.attributes
        .retain(|key, _| !key.starts_with(&store_attribute("")) && !key.starts_with(&schedule_attribute("")));
    if config.mode.runs_tasks() {
        node.attributes.insert(VOLUME_DATA_ATTRIBUTE.to_owned(), VOLUME_DATA_VERSION.to_string());
        let stores = config.node.backup_stores.iter();
        node.attributes.extend(stores.map(|(name, store)| (store_attribute(name), store.destination.to_string())));
        let scheduled = config.node.volume_backups.iter().filter(|(_, policy)| !policy.schedule.is_empty());
        node.attributes.extend(scheduled.map(|(name, policy)| (schedule_attribute(name), policy.schedule.clone())));
    }
}

/// Replaces everything but the CSI plugins, which tasks serve, and the dynamic host volumes.
fn replace_inventory(known: &mut Inventory, found: Inventory) {
    let Inventory { plugins, dynamic_volumes, .. } = std::mem::take(known);
    *known = Inventory { plugins, dynamic_volumes, ..found };
}

impl State {
    fn meta(&self) -> Meta {
        let configured = self.config.node.meta.clone();
        let changes = self.changes.clone();
        let mut effective = configured.clone();
        for (key, value) in &changes {
            match value {
                Some(value) => drop(effective.insert(key.clone(), value.clone())),
                None => drop(effective.remove(key)),
            }
        }
        effective.extend(self.config.consul.reserved_meta());
        effective.retain(|key, _| !OWN_KEYS.contains(&key.as_str()) && !TOPOLOGY_KEYS.contains(&key.as_str()));
        effective.extend(self.config.topology.meta());
        effective.extend(self.wireguard_key.clone().map(|key| (WIREGUARD_META_KEY.to_owned(), key)));
        if let Some(ingress) = self.config.ingress.as_ref().filter(|ingress| !ingress.slot_ports.is_empty()) {
            let ports: Vec<String> = ingress.slot_ports.iter().map(u16::to_string).collect();
            let idle_seconds = ingress.balancer_idle_timeout.as_millis().div_ceil(1000);
            effective.insert(Slots::PORTS_META_KEY.to_owned(), ports.join(","));
            effective.insert(Slots::IDLE_TIMEOUT_META_KEY.to_owned(), idle_seconds.to_string());
        }
        Meta { effective, configured, changes }
    }
}

/// Free space plus what live allocations use already: the servers subtract those allocations' full reservations.
fn for_allocations_mb(data_dir: &Path, store: &Store) -> Result<u64, StoreError> {
    let used_mb = disk_usage::used_by_live_allocs_mb(data_dir, &store.allocs()?);
    Ok(fingerprint::free_disk_mb(&data_dir.join("alloc")).saturating_add(used_mb))
}

fn is_key(key: &str) -> bool {
    let usable = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    (1..=128).contains(&key.len()) && key.bytes().all(usable)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn description(dir: &std::path::Path) -> NodeDescription {
        let mut config = AgentConfig::for_address([10, 77, 0, 11].into());
        config.data_dir = dir.to_owned();
        config.node.meta =
            BTreeMap::from([("rack".to_owned(), "r1".to_owned()), ("ssd".to_owned(), "true".to_owned())]);
        let store = Store::open(&dir.join("state.redb")).expect("the store opens");
        NodeDescription::new(&config, NodeId::from_random(1), store).expect("the node is fingerprinted")
    }

    fn changes(pairs: &[(&str, Option<&str>)]) -> MetaChanges {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), value.map(str::to_owned))).collect()
    }

    #[test]
    fn changed_metadata_is_published_and_survives_a_restart() {
        let dir = tempfile::tempdir().expect("a directory");
        let before = description(dir.path());
        let mut watch = before.watch();
        watch.mark_unchanged();
        before
            .change_meta(changes(&[("rack", Some("r2")), ("ssd", None), ("new", Some("1"))]))
            .expect("the change is valid");
        assert!(watch.has_changed().expect("the sender is alive"));
        drop(before);
        let after = description(dir.path());
        let meta = after.node().meta.clone();
        assert_eq!(meta.into_iter().collect::<Vec<_>>(), [("new".into(), "1".into()), ("rack".into(), "r2".into())]);
        after.change_meta(changes(&[("new", None)])).expect("the change is valid");
        assert_eq!(after.meta().changes, changes(&[("new", None), ("rack", Some("r2")), ("ssd", None)]));
        assert!(matches!(after.change_meta(changes(&[("a b", None)])), Err(MetaError::InvalidKey(_))));
        let long = "x".repeat(META_BYTES_MAX);
        assert!(matches!(after.change_meta(changes(&[("a", Some(&long))])), Err(MetaError::TooLarge)));
    }

    #[test]
    fn only_the_agent_sets_the_wireguard_key() {
        let dir = tempfile::tempdir().expect("a directory");
        let description = description(dir.path());
        description.set_wireguard_key("own".to_owned());
        let refused = description.change_meta(changes(&[(WIREGUARD_META_KEY, Some("other"))]));
        assert!(matches!(refused, Err(MetaError::ReservedKey(_))));
        description.change_meta(changes(&[("rack", None)])).expect("the change is valid");
        assert_eq!(description.node().meta[WIREGUARD_META_KEY], "own");
    }

    #[test]
    #[ignore = "needs root"]
    fn disk_used_by_live_allocations_is_not_subtracted_twice() {
        let dir = tempfile::tempdir().expect("a directory");
        // A separate file system, so that other writers do not influence the result.
        let flags = nix::mount::MsFlags::empty();
        nix::mount::mount(Some("tmpfs"), dir.path(), Some("tmpfs"), flags, Some("size=256m")).expect("mounts");
        let of = |number: u128, disk_mb: u64| {
            let mut alloc = crate::fixtures::allocation(number);
            std::sync::Arc::make_mut(&mut alloc.job).groups[0].disk_mb = disk_mb;
            alloc
        };
        let modest = of(1, 100);
        let greedy = of(2, 10);
        let before = description(dir.path());
        before.store.save_allocs(&[modest.clone(), greedy.clone()]).expect("writes");
        let disk_mb = |description: &NodeDescription| description.node().resources.disk_mb;
        let empty = disk_mb(&before);
        for alloc in [&modest, &greedy] {
            let data = dir.path().join("alloc").join(alloc.id.to_string()).join("alloc/data");
            std::fs::create_dir_all(&data).expect("creates the directory");
            std::fs::write(data.join("file"), vec![1; 40 << 20]).expect("writes");
        }
        let config = before.state.lock().config.clone();
        before.reload(config);
        let reloaded = disk_mb(&before);
        drop(before);
        let restarted = disk_mb(&description(dir.path()));
        nix::mount::umount2(dir.path(), nix::mount::MntFlags::MNT_DETACH).expect("unmounts");
        assert_eq!(reloaded, empty);
        // Usage beyond the reserved size is missing, and the state file may have grown.
        let missing = empty - restarted;
        assert!((30..36).contains(&missing), "{missing} MB of {empty} are missing");
    }

    #[test]
    #[ignore = "needs root"]
    fn disk_growth_is_published_but_disk_usage_is_not() {
        let dir = tempfile::tempdir().expect("a directory");
        let mount = |flags, size| {
            nix::mount::mount(Some("tmpfs"), dir.path(), Some("tmpfs"), flags, Some(size)).expect("mounts");
        };
        mount(nix::mount::MsFlags::empty(), "size=256m");
        let description = description(dir.path());
        let disk_mb = || description.node().resources.disk_mb;
        let before = disk_mb();
        let watch = description.watch();
        std::fs::write(dir.path().join("file"), vec![1; 20 << 20]).expect("writes");
        let is_quiet = !description.refresh_machine() && !watch.has_changed().expect("the sender is alive");
        mount(nix::mount::MsFlags::MS_REMOUNT, "size=512m");
        let grew = description.refresh_machine();
        let after = (disk_mb(), description.node().attributes["unique.storage.bytestotal"].clone());
        nix::mount::umount2(dir.path(), nix::mount::MntFlags::MNT_DETACH).expect("unmounts");
        assert!(is_quiet && grew && watch.has_changed().expect("the sender is alive"));
        assert_eq!(after, (before + 256, (512_u64 << 20).to_string()));
    }

    #[test]
    #[ignore = "needs root"]
    fn a_disk_that_was_full_at_start_is_offered_once_space_is_freed() {
        let dir = tempfile::tempdir().expect("a directory");
        let flags = nix::mount::MsFlags::empty();
        nix::mount::mount(Some("tmpfs"), dir.path(), Some("tmpfs"), flags, Some("size=256m")).expect("mounts");
        let file = dir.path().join("file");
        std::fs::write(&file, vec![1; 200 << 20]).expect("writes");
        let description = description(dir.path());
        let disk_mb = || description.node().resources.disk_mb;
        let full = disk_mb();
        std::fs::remove_file(file).expect("removes");
        let is_changed = description.refresh_machine();
        let cleared = disk_mb();
        let is_quiet = !description.refresh_machine();
        nix::mount::umount2(dir.path(), nix::mount::MntFlags::MNT_DETACH).expect("unmounts");
        assert!(is_changed && is_quiet);
        assert_eq!(cleared, full + 200);
    }

    #[test]
    fn reload_applies_what_it_can_and_lists_the_rest() {
        let dir = tempfile::tempdir().expect("a directory");
        let description = description(dir.path());
        let config = description.state.lock().config.clone();
        let mut watch = description.watch();
        watch.mark_unchanged();
        let mut reloaded_config = config;
        reloaded_config.node.class = "large".to_owned();
        reloaded_config.dns.options.domain = "mesh".to_owned();
        assert_eq!(description.reload(reloaded_config.clone()), ["dns.domain"]);
        assert_eq!(description.node().class, "large");
        assert!(watch.has_changed().expect("the sender is alive"));
    }

    #[test]
    fn a_volume_is_offered_once_its_disk_is_mounted() {
        let dir = tempfile::tempdir().expect("a directory");
        let description = description(dir.path());
        let disk = dir.path().join("disk");
        let volume = model::HostVolume { path: disk.display().to_string(), read_only: false };
        let mut config = description.state.lock().config.clone();
        config.node.host_volumes = BTreeMap::from([("data".to_owned(), volume)]);
        description.reload(config);
        let is_offered = || description.node().inventory.volumes.contains_key("data");
        assert!(!is_offered());
        std::fs::create_dir(disk).expect("creates the directory");
        assert!(description.refresh_machine() && is_offered());
    }
}
