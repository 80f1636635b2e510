//! Fetches an image that was pushed to the cluster.

use crate::blob::{self, hex_of, sha256, verify};
use crate::error::Error;
use crate::image::{DOCUMENT_BYTES_MAX, RunConfig, parse_config};
use crate::pull::{CHUNKS_BUFFERED, ChunkReader, Destination, IDLE_TIMEOUT, LAYERS_AT_ONCE, Staged};
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::time::timeout;

pub type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// Delivers blobs by the SHA-256 of their content. They may be compressed.
pub trait BlobSource: std::fmt::Debug + Send + Sync {
    fn open(&self, id: &str) -> Chunks;
}

/// Where the image of a name is, for the task's namespace.
#[derive(Clone, Debug, Default)]
pub enum Origin {
    #[default]
    Registry,
    Pushed {
        id: String,
        blobs: Arc<dyn BlobSource>,
    },
    /// No server has answered, for this reason. A registry may have a stranger's image under the name of a pushed one, so
    /// only a name that the node knows already is used.
    Unknown(String),
}

pub(crate) async fn stage(id: &str, blobs: &dyn BlobSource, to: &Destination) -> Result<Staged, Error> {
    let read = |chunks| {
        let mut json = Vec::new();
        blob::decompress(chunks)?.take(DOCUMENT_BYTES_MAX as u64).read_to_end(&mut json).map_err(Error::of_reader)?;
        Ok(json)
    };
    let json = consume(blobs.open(id), read).await?;
    verify(id, &sha256(&json))?;
    let document: serde_json::Value = serde_json::from_slice(&json).unwrap_or_default();
    let config = parse_config(&json, document["rootfs"]["diff_ids"].as_array().map_or(0, Vec::len), false)?;
    let layers: Vec<String> =
        config.rootfs().diff_ids().iter().map(|digest| hex_of(digest).map(str::to_owned)).collect::<Result<_, _>>()?;

    let sources = to.store.images_with_layers(&layers, to.namespace.as_deref());
    let is_missing = |layer: &&String| !sources.iter().any(|source| source.image.layers.contains(layer));
    let missing: BTreeSet<&String> = layers.iter().filter(is_missing).collect();
    let downloads = stream::iter(missing).map(|layer| {
        let Destination { staging, budget, .. } = to.clone();
        let hex = layer.clone();
        consume(blobs.open(layer), move |chunks| {
            let unpacked = staging.add_layer(&hex, |root| blob::unpack(blob::decompress(chunks)?, &hex, root, &budget));
            unpacked.map_err(blob::in_layer(&hex))
        })
    });
    downloads.buffer_unordered(LAYERS_AT_ONCE).try_collect::<()>().await?;
    Ok(Staged { digest: format!("sha256:{id}"), layers, config: RunConfig::of(&config, &json), sources })
}

/// Lets `work` read the chunks on another thread while they arrive.
pub(crate) async fn consume<T: Send + 'static>(
    mut chunks: Chunks,
    work: impl FnOnce(ChunkReader) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let (sender, receiver) = mpsc::channel(CHUNKS_BUFFERED);
    let working = tokio::task::spawn_blocking(move || work(ChunkReader { receiver, current: Bytes::new() }));
    while let Some(chunk) = timeout(IDLE_TIMEOUT, chunks.next()).await.map_err(|error| Error::Transfer(error.into()))? {
        // After a failure the rest is still read, because a client that is cut off while it sends sees no error message.
        let _ = sender.send(chunk.map_err(Error::Transfer)?).await;
    }
    drop(sender);
    working.await.map_err(|error| Error::Archive(io::Error::other(error)))?
}
