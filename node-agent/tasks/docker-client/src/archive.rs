//! Archives with a single file, in which the engines take images and hand out a container's files.

use std::io;

const BLOCK: usize = 512;

/// Header of a regular file that everybody may execute.
pub(crate) fn header(name: &str, bytes: u64) -> io::Result<[u8; BLOCK]> {
    let mut header = tar::Header::new_ustar();
    header.set_path(name)?;
    header.set_entry_type(tar::EntryType::Regular);
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(bytes);
    header.set_cksum();
    Ok(*header.as_bytes())
}

/// Padding after a file's content, and the two empty blocks that end an archive.
pub(crate) fn tail(bytes: u64) -> Vec<u8> {
    let rest = usize::try_from(bytes % BLOCK as u64).unwrap_or(0);
    vec![0; (BLOCK - rest) % BLOCK + 2 * BLOCK]
}

/// Content of the first regular file in an archive.
pub(crate) fn first_file(archive: &[u8]) -> Option<&[u8]> {
    let mut reader = tar::Archive::new(archive);
    let file = reader.entries().ok()?.map_while(Result::ok).find(|entry| entry.header().entry_type().is_file())?;
    let start = usize::try_from(file.raw_file_position()).ok()?;
    archive.get(start..)?.get(..usize::try_from(file.size()).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read_back() {
        let mut archive = header("pause", 5).expect("fits").to_vec();
        archive.extend_from_slice(b"hello");
        archive.extend(tail(5));
        assert_eq!(archive.len() % BLOCK, 0);
        assert_eq!(first_file(&archive), Some(&b"hello"[..]));
    }

    #[test]
    fn broken_archives_have_no_file() {
        let mut block = header("a", 600).expect("fits").to_vec();
        assert_eq!(first_file(&block), None);
        block[124..136].copy_from_slice(b"zzzzzzzzzzzz");
        assert_eq!(first_file(&block), None);
        assert_eq!(first_file(&[]), None);
        assert_eq!(first_file(&[1; 100]), None);
    }
}
