//! Pulls an image from one repository: chooses the manifest for this node, and downloads the layers that are missing.

use crate::blob::{self, hex_of, sha256, verify};
use crate::budget::{Budget, Progress};
use crate::error::Error;
use crate::image::{DOCUMENT_BYTES_MAX, RunConfig, is_own_platform, missing_platform, parse_config};
use crate::registry::Repository;
use crate::store::{Lease, Staging, Store};
use bytes::{Buf, Bytes};
use futures::{StreamExt, TryStreamExt, stream};
use http_body_util::BodyExt;
use oci_spec::distribution::Reference;
use oci_spec::image::{Descriptor, ImageIndex, ImageManifest};
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";
const CONFIG_TYPES: [&str; 3] = [
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
    // Docker 1.10 wrote this.
    "application/octet-stream",
];
/// An index may list further indexes.
const INDEX_DEPTH_MAX: usize = 3;

pub(crate) const LAYERS_AT_ONCE: usize = 4;
/// Chunks of up to 400 KB between the download of a layer and its unpacking.
pub(crate) const CHUNKS_BUFFERED: usize = 8;
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// So many attempts in a row may end without progress.
const LAYER_ATTEMPTS: u32 = 3;
const LAYER_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Where a fetch puts its layers, and what it may reuse.
#[derive(Clone)]
pub(crate) struct Destination {
    pub store: Store,
    pub namespace: Option<String>,
    pub staging: Arc<Staging>,
    pub budget: Arc<Budget>,
    pub progress: Arc<Progress>,
}

/// An image whose layers are all staged or in the store.
pub(crate) struct Staged {
    pub digest: String,
    pub layers: Vec<String>,
    pub config: RunConfig,
    /// The images whose layers it shares. They must stay until it is committed.
    pub sources: Vec<Lease>,
}

pub(crate) async fn pull(repository: &Repository<'_>, name: &Reference, to: &Destination) -> Result<Staged, Error> {
    let Found { digest, manifest, is_listed_for_node } = find_manifest(repository, name).await?;

    // The configuration comes first, because it may show that the image is of no use here.
    let media_type = manifest.config().media_type().to_string();
    if !CONFIG_TYPES.contains(&media_type.as_str()) {
        return Err(Error::invalid("image", format!("it is an artifact of type {media_type}")));
    }
    let config_digest = manifest.config().digest().as_ref();
    let expected = hex_of(config_digest)?;
    let config = repository.read(&format!("blobs/{config_digest}"), None, DOCUMENT_BYTES_MAX).await?;
    verify(expected, &sha256(&config))?;
    let config = RunConfig::of(&parse_config(&config, manifest.layers().len(), is_listed_for_node)?, &config);

    // Find out which layers are missing.
    let hex = |layer: &Descriptor| hex_of(layer.digest().as_ref()).map(str::to_owned);
    let layers: Vec<String> = manifest.layers().iter().map(hex).collect::<Result<_, _>>()?;
    let sources = to.store.images_with_layers(&layers, to.namespace.as_deref());
    let mut sizes: BTreeMap<&String, u64> = layers.iter().zip(manifest.layers().iter().map(Descriptor::size)).collect();
    sizes.retain(|layer, _| !sources.iter().any(|source| source.image.layers.contains(layer)));
    let total = sizes.values().fold(0, |total: u64, size| total.saturating_add(*size));
    let bytes_max = to.store.settings().image_bytes_max;
    if total > bytes_max {
        return Err(Error::TooLarge { bytes_max });
    }
    to.progress.begin(sizes.len() as u64, total);

    // The largest go first, so that none is left to run alone at the end.
    let mut missing: Vec<(&String, u64)> = sizes.into_iter().collect();
    missing.sort_by_key(|(_, size)| Reverse(*size));
    let downloads = stream::iter(missing).map(|(hex, size)| download_layer(repository, hex, size, to));
    downloads.buffer_unordered(LAYERS_AT_ONCE).try_collect::<()>().await?;
    Ok(Staged { digest, layers, config, sources })
}

/// Asks for the digest that the name refers to. Docker Hub does not count that as a pull. `None` if the registry does
/// not tell it.
pub(crate) async fn resolve(repository: &Repository<'_>, name: &Reference) -> Result<Option<String>, Error> {
    repository.digest_of(&format!("manifests/{}", tag_or_digest(name)), MANIFEST_TYPES).await
}

/// As [`resolve`], but reads the manifest if that is the only way.
pub(crate) async fn digest(repository: &Repository<'_>, name: &Reference) -> Result<String, Error> {
    match resolve(repository, name).await? {
        Some(digest) if hex_of(&digest).is_ok() => Ok(digest),
        _ => Ok(find_manifest(repository, name).await?.digest),
    }
}

fn tag_or_digest(name: &Reference) -> &str {
    name.digest().or(name.tag()).unwrap_or("latest")
}

struct Found {
    /// Of what the name refers to, which may be an index.
    digest: String,
    manifest: ImageManifest,
    /// An index says that it is for this node's platform.
    is_listed_for_node: bool,
}

/// Finds the manifest for this node's platform.
async fn find_manifest(repository: &Repository<'_>, name: &Reference) -> Result<Found, Error> {
    let mut body = read_manifest(repository, tag_or_digest(name)).await?;
    let digest = format!("sha256:{}", sha256(&body));
    let mut is_listed_for_node = false;
    for _ in 0..=INDEX_DEPTH_MAX {
        // Manifests need not state their media type.
        let document: Value = serde_json::from_slice(&body).map_err(|error| Error::invalid("manifest", error))?;
        if document["schemaVersion"] == 1 {
            return Err(Error::invalid("manifest", "schema 1 is obsolete; push the image again with a current tool"));
        }
        if document.get("manifests").is_none() {
            let manifest = serde_json::from_slice(&body).map_err(|error| Error::invalid("manifest", error))?;
            return Ok(Found { digest, manifest, is_listed_for_node });
        }
        let index: ImageIndex = serde_json::from_slice(&body).map_err(|error| Error::invalid("index", error))?;
        let chosen = choose_platform(index.manifests())?;
        is_listed_for_node = chosen.platform().is_some();
        body = read_manifest(repository, chosen.digest().as_ref()).await?;
    }
    Err(Error::invalid("index", "it is nested too deeply"))
}

async fn read_manifest(repository: &Repository<'_>, tag_or_digest: &str) -> Result<Bytes, Error> {
    // Tags have no colon.
    let expected = tag_or_digest.contains(':').then(|| hex_of(tag_or_digest)).transpose()?;
    let body = repository.read(&format!("manifests/{tag_or_digest}"), Some(MANIFEST_TYPES), DOCUMENT_BYTES_MAX).await?;
    if let Some(expected) = expected {
        verify(expected, &sha256(&body))?;
    }
    Ok(body)
}

/// Prefers the variant that every processor of the architecture can run, and a stated platform to none.
fn choose_platform(manifests: &[Descriptor]) -> Result<&Descriptor, Error> {
    let rank = |manifest: &Descriptor| match manifest.platform() {
        Some(platform) if is_own_platform(platform.os(), platform.architecture()) => {
            Some((0, platform.variant().clone().filter(|variant| variant != "v1" && variant != "v8")))
        }
        Some(_) => None,
        None => Some((1, None)),
    };
    let best = manifests.iter().filter_map(|manifest| Some((rank(manifest)?, manifest))).min_by(|a, b| a.0.cmp(&b.0));
    best.map(|(_, manifest)| manifest).ok_or_else(|| {
        let platforms = manifests.iter().filter_map(|manifest| manifest.platform().as_ref());
        let mut names: Vec<String> = platforms.map(|it| format!("{}/{}", it.os(), it.architecture())).collect();
        // Attestations are listed like this.
        names.retain(|name| name != "unknown/unknown");
        names.dedup();
        missing_platform(usertext::shorten(&names.join(", "), 300).to_string())
    })
}

/// Unpacks the layer on another thread while it arrives.
async fn download_layer(repository: &Repository<'_>, hex: &str, size: u64, to: &Destination) -> Result<(), Error> {
    let (chunks, receiver) = mpsc::channel(CHUNKS_BUFFERED);
    let unpacking = tokio::task::spawn_blocking({
        let Destination { staging, budget, .. } = to.clone();
        let hex = hex.to_owned();
        let reader = ChunkReader { receiver, current: Bytes::new() };
        move || staging.add_layer(&hex, |root| blob::unpack(reader, &hex, root, &budget))
    });

    let downloaded = Download { repository, hex, size, progress: &to.progress, chunks, received: 0 }.run().await;
    let unpacked = unpacking.await.map_err(|error| Error::Archive(io::Error::other(error)))?;
    downloaded.and(unpacked).map_err(blob::in_layer(hex))?;
    to.progress.layers_done.fetch_add(1, Relaxed);
    Ok(())
}

struct Download<'a> {
    repository: &'a Repository<'a>,
    hex: &'a str,
    size: u64,
    progress: &'a Progress,
    chunks: mpsc::Sender<Bytes>,
    /// How many bytes have been passed on.
    received: u64,
}

impl Download<'_> {
    /// Continues where a connection has ended.
    async fn run(mut self) -> Result<(), Error> {
        let mut fruitless = 0;
        loop {
            let before = self.received;
            let error = match self.receive_rest().await {
                // Nothing is left to ask for, and the digest tells whether it is right.
                Err(Error::Interrupted { .. }) if self.received == self.size => return Ok(()),
                Err(error @ (Error::Interrupted { .. } | Error::Request { .. })) => error,
                ended => return ended,
            };
            fruitless = if self.received > before { 0 } else { fruitless + 1 };
            if fruitless == LAYER_ATTEMPTS {
                return Err(error);
            }
            let error = usertext::one_line(&error);
            tracing::info!(
                layer = self.hex,
                received = self.received,
                error,
                "failed to download a layer; will resume"
            );
            sleep(LAYER_RETRY_DELAY * fruitless).await;
        }
    }

    async fn receive_rest(&mut self) -> Result<(), Error> {
        let interrupted = |cause: String| Error::Interrupted { host: self.repository.host(), cause };
        let (mut body, offset) = self.repository.get_from(&format!("blobs/sha256:{}", self.hex), self.received).await?;
        // A server without ranges starts again.
        let mut known = self.received - offset;
        loop {
            let frame = timeout(IDLE_TIMEOUT, body.frame()).await;
            let frame = frame.map_err(|_| interrupted(format!("no data for {}s", IDLE_TIMEOUT.as_secs())))?;
            let Some(frame) = frame else {
                // Without a length in the response, a connection that was cut looks like the end.
                let missing = self.size - self.received;
                return if missing == 0 { Ok(()) } else { Err(interrupted(format!("{missing} bytes are missing"))) };
            };
            let mut chunk =
                frame.map_err(|error| interrupted(usertext::one_line(&error)))?.into_data().unwrap_or_default();
            let skipped = known.min(chunk.len() as u64);
            chunk.advance(skipped as usize);
            known -= skipped;

            self.received += chunk.len() as u64;
            self.progress.bytes_done.fetch_add(chunk.len() as u64, Relaxed);
            if self.received > self.size {
                let problem = format!("it has more than the {} bytes that the manifest states", self.size);
                return Err(Error::invalid("content", problem));
            }
            // If the unpacking has failed, it has the error to report.
            if self.chunks.send(chunk).await.is_err() {
                return Ok(());
            }
        }
    }
}

pub(crate) struct ChunkReader {
    pub receiver: mpsc::Receiver<Bytes>,
    pub current: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            match self.receiver.blocking_recv() {
                Some(chunk) => self.current = chunk,
                None => return Ok(0),
            }
        }
        let piece = self.current.split_to(buffer.len().min(self.current.len()));
        buffer[..piece.len()].copy_from_slice(&piece);
        Ok(piece.len())
    }
}
