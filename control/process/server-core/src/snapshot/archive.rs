//! Snapshot files inside the archive that Nomad's and Consul's commands verify and inspect.
//!
//! ```text
//! gzip of a tar file:  meta.json    index, term and size, as their Raft library describes a snapshot
//!                      state.bin    the snapshot file, see `file`
//!                      SHA256SUMS   of the two
//! ```
//!
//! Equal input gives equal bytes, so the digest of an archive can be computed before it is sent.

use super::file::{SnapshotError, SnapshotFile, SnapshotMeta, read_plain};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde_json::json;
use std::io::{self, Read, Write};

pub(super) const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const BLOCK_BYTES: u64 = 512;
const STATE: &str = "state.bin";
/// Maximum size of all that precedes or follows the state. The archive is compressed, so a small file may expand a lot.
const EXTRA_BYTES_MAX: u64 = 1 << 20;

/// Writes the archive. `taken_at_ms` is the time since 1970.
pub fn write(snapshot: &SnapshotFile, taken_at_ms: u64, to: impl Write) -> io::Result<()> {
    let SnapshotMeta { index, term, .. } = snapshot.meta;
    let meta = json!({
        "Version": 1,
        "ID": format!("{term}-{index}-{taken_at_ms}"),
        "Index": index,
        "Term": term,
        "Size": snapshot.bytes(),
    });
    let meta = format!("{meta}\n");
    let sums = format!(
        "{}  meta.json\n{}  {STATE}\n",
        hex::encode(pki::sha256(meta.as_bytes())),
        hex::encode(snapshot.digest)
    );

    let mut to = GzEncoder::new(to, Compression::fast());
    let mut append = |name: &str, bytes: u64, content: &dyn Fn(&mut dyn Write) -> io::Result<()>| {
        let mut header = tar::Header::new_gnu();
        header.set_path(name)?;
        header.set_size(bytes);
        header.set_mode(0o600);
        header.set_mtime(taken_at_ms / 1000);
        header.set_entry_type(tar::EntryType::Regular);
        header.set_cksum();
        to.write_all(header.as_bytes())?;
        content(&mut to)?;
        // Tar pads each file to whole blocks.
        io::copy(&mut io::repeat(0).take(bytes.next_multiple_of(BLOCK_BYTES) - bytes), &mut to)
    };
    append("meta.json", meta.len() as u64, &|to| to.write_all(meta.as_bytes()))?;
    append(STATE, snapshot.bytes(), &|to| snapshot.write(to))?;
    append("SHA256SUMS", sums.len() as u64, &|to| to.write_all(sums.as_bytes()))?;

    // Two blocks of zeros end a tar archive.
    to.write_all(&[0; 2 * BLOCK_BYTES as usize])?;
    to.finish()?.flush()
}

/// Reads the snapshot file in an archive. That file has its own checksum, so `SHA256SUMS` adds nothing.
pub(super) fn read(
    from: impl Read,
    on_chunk: impl FnMut(Vec<u8>) -> io::Result<()>,
) -> Result<SnapshotMeta, SnapshotError> {
    let mut from = Decompressed(GzDecoder::new(from));
    let state_bytes = seek_state(&mut (&mut from).take(EXTRA_BYTES_MAX))?;
    let meta = read_plain((&mut from).take(state_bytes), on_chunk).map_err(|error| match error {
        SnapshotError::NotASnapshot => SnapshotError::Foreign,
        error => error,
    })?;
    // Reaching the end verifies gzip's checksum.
    let rest = io::copy(&mut from.take(EXTRA_BYTES_MAX), &mut io::sink())?;
    if rest < EXTRA_BYTES_MAX { Ok(meta) } else { Err(SnapshotError::NotASnapshot) }
}

/// Skips to the content of the state's entry, and returns its size.
fn seek_state(from: &mut io::Take<impl Read>) -> Result<u64, SnapshotError> {
    loop {
        let mut block = [0; BLOCK_BYTES as usize];
        from.read_exact(&mut block)?;
        let header = tar::Header::from_byte_slice(&block);
        let bytes = header.entry_size().map_err(|_| SnapshotError::NotASnapshot)?;
        if *header.path_bytes() == *STATE.as_bytes() {
            return Ok(bytes);
        }
        if bytes >= from.limit() {
            return Err(SnapshotError::NotASnapshot);
        }
        io::copy(&mut from.by_ref().take(bytes.next_multiple_of(BLOCK_BYTES)), &mut io::sink())?;
    }
}

/// Reports corrupt data as such. The decoder calls it invalid input.
struct Decompressed<R>(GzDecoder<R>);

impl<R: Read> Read for Decompressed<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(into).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidInput => io::Error::new(io::ErrorKind::InvalidData, error),
            _ => error,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::file::read_snapshot;
    use catalog::Catalog;

    fn archive_of(entries: &[(&str, &[u8])]) -> Vec<u8> {
        let mut builder = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for (name, content) in entries {
            let mut header = tar::Header::new_ustar();
            header.set_size(content.len() as u64);
            builder.append_data(&mut header, name, *content).unwrap();
        }
        builder.into_inner().unwrap().finish().unwrap()
    }

    #[test]
    fn an_archive_has_valid_sums_and_is_read_like_a_plain_file() {
        let seal = pki::SealKey::generate().unwrap();
        let snapshot = SnapshotFile::of(&Catalog::default(), 7, &seal, String::new()).unwrap();
        let mut file = Vec::new();
        write(&snapshot, 1000, &mut file).unwrap();
        let mut archive = tar::Archive::new(GzDecoder::new(file.as_slice()));
        let content = |entry: io::Result<tar::Entry<'_, _>>| {
            let mut bytes = Vec::new();
            entry.unwrap().read_to_end(&mut bytes).unwrap();
            bytes
        };
        let entries: Vec<_> = archive.entries().unwrap().map(content).collect();
        let [meta, state] = [0, 1].map(|at| hex::encode(pki::sha256(&entries[at])));
        assert_eq!(entries[2], format!("{meta}  meta.json\n{state}  state.bin\n").as_bytes());
        assert_eq!(read_snapshot(file.as_slice(), |_| Ok(())).unwrap().term, 7);
        for at in 0..file.len() {
            let cut = read_snapshot(&file[..at], |_| Ok(()));
            assert!(
                matches!(cut, Err(SnapshotError::Truncated | SnapshotError::NotASnapshot | SnapshotError::Checksum)),
                "{at}: {cut:?}"
            );
        }
    }

    #[test]
    fn other_archives_are_refused() {
        let read = |entries: &[(&str, &[u8])]| read_snapshot(archive_of(entries).as_slice(), |_| Ok(()));
        assert!(matches!(read(&[("meta.json", b"{}"), (STATE, b"\x81\xa9LastIndex")]), Err(SnapshotError::Foreign)));
        assert!(matches!(read(&[("meta.json", b"{}")]), Err(SnapshotError::NotASnapshot)));
        assert!(matches!(read(&[("big", &vec![0; 2 << 20]), (STATE, b"")]), Err(SnapshotError::NotASnapshot)));
    }
}
