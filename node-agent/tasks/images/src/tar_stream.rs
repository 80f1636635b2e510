//! Reads the entries of a tar stream with bounded memory.
//!
//! The `tar` library only decodes the headers here. Its own iterator splits PAX records at line feeds, and so loses binary
//! attributes: a file capability with `CAP_DAC_OVERRIDE` and `CAP_FOWNER` contains that byte.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, BufRead, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use tar::{EntryType, Header};

const BLOCK: u64 = 512;
/// Limit for the long names and attributes of one entry.
const METADATA_BYTES_MAX: u64 = 1 << 20;
const XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";

type Records = BTreeMap<Vec<u8>, Vec<u8>>;

pub(crate) struct TarStream<R> {
    from: R,
    /// Bytes read so far.
    position: u64,
    /// Where the content of the current entry ends.
    content_end: u64,
}

pub(crate) struct Entry {
    /// Has the fields that no PAX record replaces.
    pub header: Header,
    pub path: PathBuf,
    pub link: PathBuf,
    pub uid: u32,
    pub gid: u32,
    pub size: u64,
    /// Where the content begins in the stream.
    pub offset: u64,
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl<R: BufRead> TarStream<R> {
    pub fn new(from: R) -> Self {
        Self { from, position: 0, content_end: 0 }
    }

    pub fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        let mut records = Records::new();
        let mut metadata_bytes: u64 = 0;
        while let Some(header) = self.next_header()? {
            let kind = header.entry_type();
            if !(kind.is_pax_local_extensions()
                || kind.is_pax_global_extensions()
                || kind.is_gnu_longname()
                || kind.is_gnu_longlink())
            {
                return self.entry(header, records).map(Some);
            }

            // This header describes the next entry.
            let size = header.entry_size()?;
            metadata_bytes = metadata_bytes.saturating_add(size);
            if metadata_bytes > METADATA_BYTES_MAX {
                return Err(malformed("an entry has more than 1 MiB of metadata"));
            }
            self.content_end = self.position + size;
            let data = self.read_content()?;
            let name = || data.split(|byte| *byte == 0).next().unwrap_or_default().to_vec();
            match kind {
                EntryType::XHeader => {
                    parse_records(&data, &mut records).ok_or_else(|| malformed("invalid PAX header"))?
                }
                EntryType::GNULongName => drop(records.insert(b"path".to_vec(), name())),
                EntryType::GNULongLink => drop(records.insert(b"linkpath".to_vec(), name())),
                // Global records are comments, such as the commit that `git archive` has packed.
                _ => {}
            }
        }
        Ok(None)
    }

    /// The next piece of the current entry's content. Empty at its end. Call [`Self::consume`] afterwards.
    pub fn content(&mut self) -> io::Result<&[u8]> {
        let left = usize::try_from(self.content_end.saturating_sub(self.position)).unwrap_or(usize::MAX);
        if left == 0 {
            return Ok(&[]);
        }
        match self.from.fill_buf()? {
            [] => Err(malformed("it ends within a file")),
            available => Ok(&available[..available.len().min(left)]),
        }
    }

    pub fn consume(&mut self, bytes: usize) {
        self.from.consume(bytes);
        self.position += bytes as u64;
    }

    fn read_content(&mut self) -> io::Result<Vec<u8>> {
        let mut data = Vec::new();
        while let piece @ [_, ..] = self.content()? {
            data.extend_from_slice(piece);
            let length = piece.len();
            self.consume(length);
        }
        Ok(data)
    }

    /// Skips the rest of the current entry. Some tools write neither the last padding nor the end marker.
    fn next_header(&mut self) -> io::Result<Option<Header>> {
        while let length @ 1.. = self.content()?.len() {
            self.consume(length);
        }
        let padding = self.position.next_multiple_of(BLOCK) - self.position;
        self.position += io::copy(&mut self.from.by_ref().take(padding), &mut io::sink())?;
        if self.from.fill_buf()?.is_empty() {
            return Ok(None);
        }

        let mut header = Header::new_old();
        self.from.read_exact(header.as_mut_bytes())?;
        self.position += BLOCK;
        if header.as_bytes().iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        let mut expected = header.clone();
        expected.set_cksum();
        if header.cksum().ok() != expected.cksum().ok() {
            return Err(malformed("it is not a tar archive, or a header is damaged"));
        }
        Ok(Some(header))
    }

    fn entry(&mut self, header: Header, mut records: Records) -> io::Result<Entry> {
        if header.entry_type().is_gnu_sparse() || records.keys().any(|key| key.starts_with(b"GNU.sparse.")) {
            return Err(malformed("sparse files are not supported; pack it without `--sparse`"));
        }
        let path = records.remove(&b"path"[..]).unwrap_or_else(|| header.path_bytes().into_owned());
        let link = records.remove(&b"linkpath"[..]).or_else(|| Some(header.link_name_bytes()?.into_owned()));
        // Empty fields are zero.
        let uid = number(&records, "uid")?.unwrap_or_else(|| header.uid().unwrap_or(0));
        let gid = number(&records, "gid")?.unwrap_or_else(|| header.gid().unwrap_or(0));
        let size = match (header.entry_type(), number(&records, "size")?) {
            (EntryType::Link | EntryType::Symlink | EntryType::Directory, _) => 0,
            (_, Some(size)) => size,
            (_, None) => header.entry_size()?,
        };
        self.content_end = self.position.checked_add(size).ok_or_else(|| malformed("a file's size is invalid"))?;

        let xattr = |(key, value): (Vec<u8>, Vec<u8>)| Some((key.strip_prefix(XATTR_PREFIX)?.to_vec(), value));
        Ok(Entry {
            header,
            path: OsString::from_vec(path).into(),
            link: OsString::from_vec(link.unwrap_or_default()).into(),
            uid: id(uid)?,
            gid: id(gid)?,
            size,
            offset: self.position,
            xattrs: records.into_iter().filter_map(xattr).collect(),
        })
    }
}

/// Parses records of the form `LENGTH KEY=VALUE\n`, where the length covers the whole record.
fn parse_records(mut data: &[u8], records: &mut Records) -> Option<()> {
    while !data.is_empty() {
        let space = data.iter().position(|byte| *byte == b' ')?;
        let length: usize = str::from_utf8(&data[..space]).ok()?.parse().ok()?;
        let pair = data.get(space + 1..length)?.strip_suffix(b"\n")?;
        let equals = pair.iter().position(|byte| *byte == b'=')?;
        records.insert(pair[..equals].to_vec(), pair[equals + 1..].to_vec());
        data = &data[length..];
    }
    Some(())
}

fn number(records: &Records, key: &str) -> io::Result<Option<u64>> {
    let Some(value) = records.get(key.as_bytes()) else { return Ok(None) };
    let parsed = str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    parsed.map(Some).ok_or_else(|| malformed("a PAX header has an invalid number"))
}

/// The largest number is no id: `chown(2)` takes it for "unchanged".
fn id(number: u64) -> io::Result<u32> {
    u32::try_from(number).ok().filter(|id| *id != u32::MAX).ok_or_else(|| malformed("a file's owner is out of range"))
}

fn malformed(problem: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem)
}
