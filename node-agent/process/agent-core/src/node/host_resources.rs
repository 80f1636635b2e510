//! The host volumes and devices of the configuration that exist now. A disk may be mounted, or the driver of a
//! device loaded, only after the agent has started, and a file server may become unresponsive at any time.

use crate::config::AgentConfig;
use model::{Device, DeviceName, HostVolume};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{fs, thread};

/// Timeout for probing all directories.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostResources {
    pub volumes: BTreeMap<String, HostVolume>,
    pub devices: BTreeMap<DeviceName, Device>,
    /// Messages about configured volumes and devices that are unavailable.
    pub missing: Vec<String>,
}

/// Probes directories on separate threads, because `stat` on an unresponsive file server can block for hours. A probe
/// that times out keeps running and is reused, so there is at most one thread per path.
#[derive(Default)]
pub struct DirProber(Mutex<BTreeMap<String, Receiver<bool>>>);

impl DirProber {
    /// Whether each path is a directory. Paths whose probe timed out are left out.
    fn probe<'p>(&self, paths: &BTreeSet<&'p str>) -> BTreeMap<&'p str, bool> {
        let mut running = self.0.lock();
        running.retain(|path, _| paths.contains(path.as_str()));
        for path in paths {
            running.entry((*path).to_owned()).or_insert_with(|| spawn_probe(path));
        }
        let deadline = Instant::now() + PROBE_TIMEOUT;
        let mut results = BTreeMap::new();
        running.retain(|path, result| {
            let result = result.recv_timeout(deadline.saturating_duration_since(Instant::now()));
            let has_answered = result != Err(RecvTimeoutError::Timeout);
            let path = paths.get(path.as_str()).filter(|_| has_answered);
            results.extend(path.map(|path| (*path, result.unwrap_or(false))));
            !has_answered
        });
        results
    }
}

fn spawn_probe(path: &str) -> Receiver<bool> {
    let (sender, result) = mpsc::channel();
    let path = path.to_owned();
    // If the thread cannot be spawned, the directory counts as missing until the next probe.
    let _ = thread::Builder::new().name("host-volume".to_owned()).spawn(move || {
        let is_there = path.starts_with('/') && Path::new(&path).is_dir();
        sender.send(is_there)
    });
    result
}

impl HostResources {
    /// Takes two seconds at most, whatever file servers do.
    pub fn detect(config: &AgentConfig, prober: &DirProber) -> Self {
        let mut resources = Self::default();
        let results = prober.probe(&config.node.host_volumes.values().map(|volume| volume.path.as_str()).collect());
        for (name, volume) in &config.node.host_volumes {
            let missing = match results.get(volume.path.as_str()) {
                Some(true) => {
                    resources.volumes.insert(name.clone(), volume.clone());
                    continue;
                }
                Some(false) => "is not a directory",
                None => "is not responding; check its file server",
            };
            resources.missing.push(format!("host_volume {name}: {} {missing}", volume.path));
        }
        for (name, device) in &config.devices {
            let (units, gone): (BTreeSet<_>, BTreeSet<_>) =
                device.units.iter().cloned().partition(|path| is_device(path));
            let gone = gone.iter().map(|path| format!("device {name}: {path} is not a device file below /dev"));
            resources.missing.extend(gone);
            resources.devices.insert(name.clone(), Device { units, ..device.clone() });
        }
        resources.devices.retain(|_, device| !device.units.is_empty());
        resources
    }

    pub fn log_missing(&self) {
        for missing in &self.missing {
            tracing::warn!(missing, "host resource is unavailable; jobs that require it are not placed here");
        }
    }
}

fn is_device(path: &str) -> bool {
    let kind = fs::metadata(path).map(|meta| meta.file_type());
    path.starts_with("/dev/") && kind.is_ok_and(|kind| kind.is_char_device() || kind.is_block_device())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_volumes_and_devices_are_left_out_and_listed() {
        let dir = tempfile::tempdir().unwrap();
        let volume = |path: &Path| HostVolume { path: path.display().to_string(), read_only: false };
        let mut config = AgentConfig::for_address([127, 0, 0, 1].into());
        let disk = dir.path().join("disk");
        config.node.host_volumes =
            BTreeMap::from([("data".to_owned(), volume(&disk)), ("root".to_owned(), volume(dir.path()))]);
        let name = DeviceName { vendor: "v".to_owned(), kind: "gpu".to_owned(), model: "m".to_owned() };
        let units = ["/dev/null", "/dev/no-such-gpu"].map(str::to_owned).into();
        config.devices = BTreeMap::from([(name.clone(), Device { units, ..Device::default() })]);
        let prober = DirProber::default();
        let resources = HostResources::detect(&config, &prober);
        assert_eq!(resources.volumes.keys().collect::<Vec<_>>(), ["root"]);
        assert!(resources.devices[&name].units.iter().eq(["/dev/null"]), "{resources:?}");
        assert_eq!(resources.missing.len(), 2, "{resources:?}");
        fs::create_dir(disk).unwrap();
        assert_eq!(HostResources::detect(&config, &prober).volumes.len(), 2, "it was mounted");
    }

    /// A file system whose server does not answer until the returned file is closed. Then every request fails.
    fn mount_unresponsive(at: &Path) -> fs::File {
        use std::os::fd::AsRawFd;
        let server = fs::File::options().read(true).write(true).open("/dev/fuse").expect("the kernel has FUSE");
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", server.as_raw_fd());
        let flags = nix::mount::MsFlags::empty();
        nix::mount::mount(Some("away"), at, Some("fuse"), flags, Some(options.as_str())).expect("mounts");
        server
    }

    #[test]
    #[ignore = "needs root"]
    fn an_unresponsive_file_server_does_not_block_and_is_detected_again() {
        let dir = tempfile::tempdir().unwrap();
        let server = mount_unresponsive(dir.path());
        let mut config = AgentConfig::for_address([127, 0, 0, 1].into());
        let volume = |path: &str| HostVolume { path: path.to_owned(), read_only: false };
        let path = dir.path().display().to_string();
        config.node.host_volumes = [("away", path.as_str()), ("also", path.as_str()), ("root", "/")]
            .map(|(name, path)| (name.to_owned(), volume(path)))
            .into();
        let prober = DirProber::default();
        let resources = HostResources::detect(&config, &prober);
        let again = HostResources::detect(&config, &prober);
        let waiting = prober.0.lock().len();
        nix::mount::umount2(dir.path(), nix::mount::MntFlags::MNT_DETACH).expect("unmounts");
        drop(server);
        assert_eq!((resources.volumes.keys().collect::<Vec<_>>(), waiting), (vec![&"root".to_owned()], 1));
        assert!(resources.missing.len() == 2 && resources.missing[0].contains("is not responding"), "{resources:?}");
        assert_eq!(again, resources);
        // The first probe ends with its server's error; a later one sees what is there now.
        assert!((0..10).any(|_| HostResources::detect(&config, &prober).volumes.len() == 3));
    }
}
