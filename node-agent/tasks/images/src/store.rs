//! The images and layers on the node's disk.
//!
//! ```text
//! images/ID/image.json    whoever uses the image has a shared lock on the directory; its mtime is the last use
//! layers/SHA256/root      a lower directory for overlayfs
//! layers/SHA256/layer.json
//! staging/NAME            a fetch or a removal in progress, locked by its process
//! pulls/KEY               the lock and the result of the last pull of a name
//! ```
//!
//! A lock on the store's directory covers every change of `images` and `layers`. An image is recorded after all its layers
//! are in place, so nobody sees half of one.

use crate::blob::sha256;
use crate::error::Error;
use crate::image::{Image, now_ns};
use crate::registry::RegistrySettings;
use atomic_file::{Durability, SHARED};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

pub(crate) const IMAGES: &str = "images";
pub(crate) const LAYERS: &str = "layers";
pub(crate) const STAGING: &str = "staging";
pub(crate) const PULLS: &str = "pulls";
const IMAGE_FILE: &str = "image.json";
const LAYER_FILE: &str = "layer.json";
const LAYER_ROOT: &str = "root";

static BOOT_ID: LazyLock<String> =
    LazyLock::new(|| fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned());

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Created when the first image is fetched.
    pub root: PathBuf,
    /// How much one fetch may unpack.
    pub image_bytes_max: u64,
    /// By host, as in image names: `docker.io`, `registry.example.com:5000`.
    pub registries: BTreeMap<String, RegistrySettings>,
}

/// A handle to a store. It has no state of its own, so there may be any number.
#[derive(Clone, Debug)]
pub struct Store(Arc<Settings>);

/// An image that is not removed while this exists.
#[derive(Debug)]
pub struct Lease {
    pub image: Image,
    /// What another process passes to [`hold`] to keep the image.
    pub dir: PathBuf,
    /// The directories of the layers, lowest first.
    pub layers: Vec<PathBuf>,
    _lock: File,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Layer {
    pub bytes: u64,
    /// The boot in which the layer was unpacked, until its files are known to be on the disk. Syncing them at once would
    /// delay every pull. After a power failure, such a layer counts as missing.
    pub unsynced_in_boot: Option<String>,
}

/// A private directory for unfinished work. It is removed on drop, or by garbage collection if its process has died.
pub(crate) struct Staging {
    pub path: PathBuf,
    _lock: File,
}

/// Keeps an image from being removed until the file is closed. `dir` is [`Lease::dir`].
pub fn hold(dir: &Path) -> io::Result<File> {
    let file = File::open(dir)?;
    file.lock_shared()?;
    // It may have been removed while we waited.
    fs::metadata(dir.join(IMAGE_FILE))?;
    // Only the order of removals depends on this, and it fails on a full disk.
    let _ = file.set_modified(SystemTime::now());
    Ok(file)
}

impl Store {
    pub fn new(settings: Settings) -> Self {
        Self(Arc::new(settings))
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.0
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.root.join(name)
    }

    /// Creates the store if necessary, and locks it. Only root may enter it: layers contain set-user-id programs.
    pub(crate) fn lock(&self) -> Result<File, Error> {
        for name in [IMAGES, LAYERS, STAGING, PULLS] {
            let path = self.path(name);
            DirBuilder::new().recursive(true).mode(0o700).create(&path).map_err(Error::io("create", &path))?;
        }
        let root = &self.0.root;
        File::open(root).and_then(|file| file.lock().map(|()| file)).map_err(Error::io("lock", root))
    }

    /// The entries of one of the store's directories.
    pub(crate) fn entries(&self, name: &str) -> Vec<PathBuf> {
        fs::read_dir(self.path(name)).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
    }

    /// The image in a directory of `images`, if its record can be read.
    pub fn read_image(dir: &Path) -> Option<Image> {
        read_json(&dir.join(IMAGE_FILE))
    }

    /// `None` if the layer is missing, or may have lost files.
    pub(crate) fn layer(&self, hex: &str) -> Option<Layer> {
        let layer: Layer = read_json(&self.path(LAYERS).join(hex).join(LAYER_FILE))?;
        layer.unsynced_in_boot.as_ref().is_none_or(|boot| *boot == *BOOT_ID).then_some(layer)
    }

    pub(crate) fn write_layer(&self, hex: &str, layer: &Layer) -> Result<(), Error> {
        write_json(&self.path(LAYERS).join(hex).join(LAYER_FILE), layer)
    }

    pub(crate) fn forget_layer(&self, hex: &str) -> Result<(), Error> {
        let path = self.path(LAYERS).join(hex).join(LAYER_FILE);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::io("remove", &path)(error)),
            _ => Ok(()),
        }
    }

    /// The image that the name referred to last, among those that the namespace may use.
    pub(crate) fn find(&self, name: &str, namespace: Option<&str>) -> Option<Lease> {
        let (dir, image) = self.newest(name, namespace)?;
        self.lease(dir, image)
    }

    /// An image with this digest, whatever it was called when it was fetched.
    pub(crate) fn find_by_digest(&self, digest: &str, namespace: Option<&str>) -> Option<Lease> {
        let (dir, image) = self.available_to(namespace).into_iter().find(|(_, image)| image.digest == digest)?;
        self.lease(dir, image)
    }

    /// The digest that a name with a tag had when the node last fetched it, with or without that digest in the name.
    pub fn last_digest(&self, name: &str) -> Option<String> {
        let name = name.parse::<oci_spec::distribution::Reference>().ok()?.whole();
        let images = self.available_to(None).into_iter().map(|(_, image)| image);
        let named = images.filter(|image| image.name.split('@').next() == Some(&name));
        named.max_by_key(|image| image.fetched_at_ns).map(|image| image.digest)
    }

    /// For how long no task has used the image that [`Self::find`] returns.
    pub(crate) fn unused_for(&self, name: &str, namespace: Option<&str>) -> Option<Duration> {
        let dir = File::open(self.newest(name, namespace)?.0).ok()?;
        // Garbage collection must not take this for a user's lock.
        let _store_lock = self.lock().ok()?;
        dir.try_lock().ok()?;
        let last_used = dir.metadata().and_then(|metadata| metadata.modified());
        drop(dir);
        last_used.ok()?.elapsed().ok()
    }

    fn newest(&self, name: &str, namespace: Option<&str>) -> Option<(PathBuf, Image)> {
        let named = self.available_to(namespace).into_iter().filter(|(_, image)| image.name == name);
        named.max_by_key(|(_, image)| image.fetched_at_ns)
    }

    /// Images that supply as many of these layers as possible. Knowing the digest of another namespace's layer does not
    /// prove access to it, so such a layer is downloaded again.
    pub(crate) fn images_with_layers(&self, layers: &[String], namespace: Option<&str>) -> Vec<Lease> {
        let mut missing: BTreeSet<&String> = layers.iter().collect();
        let mut leases = Vec::new();
        for (dir, image) in self.available_to(namespace) {
            if image.layers.iter().any(|layer| missing.contains(layer))
                && let Some(lease) = self.lease(dir, image)
            {
                missing.retain(|layer| !lease.image.layers.contains(layer));
                leases.push(lease);
            }
        }
        leases
    }

    fn available_to(&self, namespace: Option<&str>) -> Vec<(PathBuf, Image)> {
        let images =
            self.entries(IMAGES).into_iter().filter_map(|dir| Self::read_image(&dir).map(|image| (dir, image)));
        images.filter(|(_, image)| image.is_available_to(namespace)).collect()
    }

    /// `None` if the image has just been removed, or lacks a layer.
    fn lease(&self, dir: PathBuf, image: Image) -> Option<Lease> {
        let lock = hold(&dir).ok()?;
        let root_of = |hex: &String| self.layer(hex).map(|_| self.path(LAYERS).join(hex).join(LAYER_ROOT));
        let layers = image.layers.iter().map(root_of).collect::<Option<_>>()?;
        Some(Lease { image, dir, layers, _lock: lock })
    }

    pub(crate) fn stage(&self) -> Result<Staging, Error> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        // This keeps garbage collection away until the new directory is locked.
        let _store_lock = self.lock()?;
        let path = self.path(STAGING).join(format!("{}-{}", now_ns(), NEXT.fetch_add(1, Ordering::Relaxed)));
        fs::create_dir(&path).map_err(Error::io("create", &path))?;
        let lock = File::open(&path).and_then(|file| file.lock().map(|()| file)).map_err(Error::io("lock", &path))?;
        Ok(Staging { path, _lock: lock })
    }

    /// Moves the staged layers into the store, and records the image.
    pub(crate) fn commit(&self, image: Image, staging: &Staging) -> Result<Lease, Error> {
        let _lock = self.lock()?;
        for hex in image.layers.iter().filter(|hex| self.layer(hex).is_none()) {
            let target = self.path(LAYERS).join(hex);
            if target.exists() {
                let damaged = staging.path.join(format!("{hex}.damaged"));
                fs::rename(&target, damaged).map_err(Error::io("replace", &target))?;
            }
            fs::rename(staging.path.join(hex), &target).map_err(Error::io("create", &target))?;
        }

        let id = sha256(format!("{:?}", (&image.namespace, &image.name, &image.digest)).as_bytes());
        let dir = self.path(IMAGES).join(id);
        fs::create_dir_all(&dir).map_err(Error::io("create", &dir))?;
        write_json(&dir.join(IMAGE_FILE), &image)?;
        self.lease(dir.clone(), image).ok_or_else(|| Error::io("open", &dir)(io::ErrorKind::NotFound.into()))
    }
}

impl Staging {
    /// Lets `unpack` fill the directory of a layer. It returns the size of the files.
    pub fn add_layer(&self, hex: &str, unpack: impl FnOnce(&Path) -> Result<u64, Error>) -> Result<(), Error> {
        let dir = self.path.join(hex);
        if dir.exists() {
            fs::remove_dir_all(&dir).map_err(Error::io("remove the previous attempt", &dir))?;
        }
        let root = dir.join(LAYER_ROOT);
        fs::create_dir_all(&root).map_err(Error::io("create", &root))?;
        let bytes = unpack(&root)?;
        write_json(&dir.join(LAYER_FILE), &Layer { bytes, unsynced_in_boot: Some(BOOT_ID.clone()) })
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "failed to remove unused layers; will retry");
        }
    }
}

fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn write_json(path: &Path, value: &impl Serialize) -> Result<(), Error> {
    let text = serde_json::to_vec(value).map_err(io::Error::other);
    let written = text.and_then(|text| atomic_file::write(path, &text, SHARED, Durability::Unsynced));
    written.map_err(Error::io("write", path))
}
