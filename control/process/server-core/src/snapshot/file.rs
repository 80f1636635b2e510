//! Snapshot files: what `meshctl operator snapshot` saves, inspects and restores.
//!
//! ```text
//! meshctl-snapshot 1\n
//! {metadata as one line of JSON}\n
//! the catalog, as `wire::snapshot` writes it
//! SHA-256 of everything before: 32 bytes
//! ```
//!
//! Files are written and read as streams, so their size does not cost memory. They contain the
//! authority's key only in encrypted form, and only digests of join tokens.

use super::archive;
use bytes::Bytes;
use catalog::Catalog;
use cluster_state::CatalogImage;
use http_util::HttpError;
use ordered::CollectMap;
use pki::{Digest, SealKey};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use tokio::sync::mpsc;

const MAGIC: &[u8] = b"meshctl-snapshot 1\n";
const DIGEST_BYTES: usize = 32;
const META_BYTES_MAX: u64 = 64 << 10;
const CHUNK_BYTES: usize = 1 << 20;

/// The metadata in the second line of a snapshot file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SnapshotMeta {
    /// Index of the last log entry whose changes are included.
    pub index: u64,
    pub term: u64,
    /// The meshctl version that wrote the file.
    pub version: String,
    pub feature_level: u32,
    /// SHA-256 of the cluster's CA certificate, in hex.
    pub cluster: String,
    /// Fingerprint of the key that encrypts variables; empty in files of older releases.
    #[serde(default)]
    pub seal: String,
    /// RFC 3339.
    pub taken_at: String,
    /// Size of the catalog.
    pub bytes: u64,
    pub rows: BTreeMap<String, u64>,
}

#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("not a meshctl snapshot file; create one with `meshctl operator snapshot save`")]
    NotASnapshot,
    #[error(
        "this is a snapshot of Nomad or Consul, which meshctl cannot restore; restore it there, and copy the data with \
         `meshctl migrate import`"
    )]
    Foreign,
    #[error("the snapshot file is corrupt: checksum mismatch; use another copy")]
    Checksum,
    #[error("invalid snapshot metadata: {0}")]
    Meta(String),
    #[error("the snapshot file is truncated; use another copy")]
    Truncated,
    #[error("failed to read or transfer the snapshot: {0}")]
    Io(io::Error),
}

impl From<io::Error> for SnapshotError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::Truncated,
            io::ErrorKind::InvalidData => Self::Checksum,
            _ => Self::Io(error),
        }
    }
}

impl From<SnapshotError> for HttpError {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Io(error) => Self::internal(error.to_string()),
            error => Self::bad_request(error.to_string()),
        }
    }
}

/// A snapshot file of a catalog. Its length is known before it is written.
pub struct SnapshotFile {
    pub(super) meta: SnapshotMeta,
    image: CatalogImage,
    head: Vec<u8>,
    /// SHA-256 of the whole file.
    pub digest: [u8; DIGEST_BYTES],
}

impl SnapshotFile {
    /// Prepares the file. This writes the contents to a sink twice, to determine length and digest,
    /// which are announced before the file is sent.
    pub fn of(catalog: &Catalog, term: u64, seal: &SealKey, taken_at: String) -> io::Result<Self> {
        let image = CatalogImage { pending_restore: None, ..catalog.image() };
        let mut count = ByteCounter(0);
        wire::snapshot::write(&image, &mut count)?;
        let meta = SnapshotMeta {
            index: image.index.0,
            term,
            version: model::VERSION.to_owned(),
            feature_level: image.feature_level,
            cluster: catalog.cluster().authority().map(|ca| digest_hex(&ca.certificate_der)).unwrap_or_default(),
            seal: seal.fingerprint(),
            taken_at,
            bytes: count.0,
            rows: rows(&image),
        };
        let head = [MAGIC, &serde_json::to_vec(&meta)?, b"\n"].concat();
        let mut snapshot = Self { meta, image, head, digest: [0; DIGEST_BYTES] };
        snapshot.digest = digest_of(|to| snapshot.write(to))?;
        Ok(snapshot)
    }

    pub fn bytes(&self) -> u64 {
        self.head.len() as u64 + self.meta.bytes + DIGEST_BYTES as u64
    }

    pub fn write(&self, to: impl Write) -> io::Result<()> {
        let mut to = DigestWriter { inner: to, digest: Digest::default() };
        to.write_all(&self.head)?;
        wire::snapshot::write(&self.image, &mut to)?;
        let DigestWriter { mut inner, digest } = to;
        inner.write_all(&digest.finish())?;
        inner.flush()
    }
}

/// Reads a snapshot file, which may be in an [`archive`], and passes the state to `on_chunk` in chunks. They must not
/// be used before this function returns successfully, because only then is the checksum verified.
pub fn read_snapshot(
    mut from: impl Read,
    on_chunk: impl FnMut(Vec<u8>) -> io::Result<()>,
) -> Result<SnapshotMeta, SnapshotError> {
    let mut start = Vec::new();
    from.by_ref().take(archive::GZIP_MAGIC.len() as u64).read_to_end(&mut start)?;
    let whole = start.as_slice().chain(from);
    if start == archive::GZIP_MAGIC { archive::read(whole, on_chunk) } else { read_plain(whole, on_chunk) }
}

pub(super) fn read_plain(
    from: impl Read,
    mut on_chunk: impl FnMut(Vec<u8>) -> io::Result<()>,
) -> Result<SnapshotMeta, SnapshotError> {
    let mut from = BufReader::new(from);
    let mut digest = Digest::default();
    let mut magic = Vec::new();
    from.by_ref().take(MAGIC.len() as u64).read_to_end(&mut magic)?;
    if magic != MAGIC {
        return Err(SnapshotError::NotASnapshot);
    }
    digest.update(&magic);

    // The metadata is one line of JSON, and tells the length of the state that follows.
    let mut line = Vec::new();
    from.by_ref().take(META_BYTES_MAX).read_until(b'\n', &mut line)?;
    digest.update(&line);
    let meta: SnapshotMeta = match line.split_last() {
        Some((b'\n', meta)) => serde_json::from_slice(meta).map_err(|error| SnapshotError::Meta(error.to_string()))?,
        _ => return Err(SnapshotError::Meta("missing end of line".to_owned())),
    };

    // The chunks are passed on unverified, because the checksum comes last.
    let mut left = meta.bytes;
    while left > 0 {
        let mut chunk = vec![0; left.min(CHUNK_BYTES as u64) as usize];
        from.read_exact(&mut chunk)?;
        digest.update(&chunk);
        left -= chunk.len() as u64;
        on_chunk(chunk)?;
    }

    let mut expected = [0; DIGEST_BYTES];
    from.read_exact(&mut expected)?;
    if digest.finish() == expected && from.fill_buf()?.is_empty() { Ok(meta) } else { Err(SnapshotError::Checksum) }
}

/// Passes a file from a blocking thread to a task, which holds only a few chunks of it at a time.
pub struct ChunkWriter(mpsc::Sender<Bytes>);

impl ChunkWriter {
    pub fn buffered() -> (BufWriter<Self>, mpsc::Receiver<Bytes>) {
        let (sender, receiver) = mpsc::channel(2);
        (BufWriter::with_capacity(256 << 10, Self(sender)), receiver)
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Bytes::copy_from_slice(bytes));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The SHA-256 of what `write` writes.
pub fn digest_of(write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<[u8; DIGEST_BYTES]> {
    let mut to = DigestWriter { inner: io::sink(), digest: Digest::default() };
    write(&mut to)?;
    Ok(to.digest.finish())
}

struct DigestWriter<W> {
    inner: W,
    digest: Digest,
}

impl<W: Write> Write for DigestWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.digest.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

struct ByteCounter(u64);

impl Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn rows(image: &CatalogImage) -> BTreeMap<String, u64> {
    let counts = [
        ("Servers", image.servers.len()),
        ("Nodes", image.nodes.len()),
        ("Jobs", image.jobs.len()),
        ("Allocations", image.allocs.len()),
        ("Evaluations", image.evals.len()),
        ("Deployments", image.deployments.len()),
    ];
    counts.into_iter().map(|(name, count)| (name.to_owned(), count as u64)).collect_map()
}

fn digest_hex(bytes: &[u8]) -> String {
    hex::encode(pki::sha256(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_round_trips_and_any_corruption_is_detected() {
        let mut file = Vec::new();
        let seal = SealKey::generate().unwrap();
        let snapshot = SnapshotFile::of(&Catalog::default(), 7, &seal, "2026-01-02T03:04:05Z".to_owned()).unwrap();
        snapshot.write(&mut file).unwrap();
        assert_eq!((file.len() as u64, pki::sha256(&file)), (snapshot.bytes(), snapshot.digest));
        let read = |file: &[u8]| {
            let mut state = Vec::new();
            read_snapshot(file, |chunk| state.write_all(&chunk)).map(|meta| (meta, state))
        };
        let (meta, state) = read(&file).unwrap();
        assert_eq!((meta.term, meta.rows["Jobs"]), (7, 0));
        assert_eq!(wire::snapshot::decode(&state).unwrap(), Catalog::default().image());
        for at in 0..file.len() {
            let mut damaged = file.clone();
            damaged[at] ^= 0x20;
            assert!(read(&damaged).is_err(), "byte {at}");
            assert!(read(&file[..at]).is_err(), "cut at {at}");
        }
        assert!(matches!(read(b"PK\x03\x04"), Err(SnapshotError::NotASnapshot)));
        assert!(matches!(read(&[&file[..], b"x"].concat()), Err(SnapshotError::Checksum)));
    }
}
