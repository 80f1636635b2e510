//! The side of a transfer that gets the copy.

use super::{
    BLOCK_BYTES, Change, Channel, Hash, Reply, Request, TransferError, VERSION, Window, hash, hash_of_hashes, summarize,
};
use crate::writer::punch_hole;
use crate::{FileError, Kind, TreeWriter, failed_to, write_with_holes};
use std::ffi::OsStr;
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The file whose content is arriving.
#[derive(Default)]
struct Incoming {
    size: u64,
    has_holes: bool,
    has_old_content: bool,
    window: Window,
    /// The hashes of the window's blocks, as far as they are known to be on the disk.
    hashes: Vec<Option<Hash>>,
}

/// Makes `root` a copy of the sender's tree. Once the sender has found the copy equal, `record_complete` is called, and the
/// sender hears that it has succeeded.
pub fn receive(
    stream: impl Read + Write,
    root: &Path,
    record_complete: impl FnOnce() -> Result<(), FileError>,
) -> Result<(), TransferError> {
    let mut channel = Channel::new(stream);
    loop {
        match channel.receive()? {
            Request::BeginPass { version: VERSION, root: attributes } => {
                receive_pass(&mut channel, TreeWriter::new(root, attributes)?)?;
                channel.send(&Reply::Done)?;
            }
            Request::BeginPass { version, .. } => return Err(TransferError::Version(version)),
            Request::Summarize => channel.send(&Reply::Summary(summarize(root, |_| {})?))?,
            Request::Verified => {
                record_complete()?;
                channel.send(&Reply::Done)?;
                return Ok(channel.flush()?);
            }
            _ => return Err(TransferError::Protocol),
        }
        channel.flush()?;
    }
}

fn receive_pass(channel: &mut Channel<impl Read + Write>, mut writer: TreeWriter) -> Result<(), TransferError> {
    let mut incoming = Incoming::default();
    let mut buffer = vec![0; BLOCK_BYTES as usize];
    loop {
        match channel.receive()? {
            Request::Entry { depth, name, change } => {
                incoming = add_entry(&mut writer, depth, OsStr::from_bytes(&name), change)?;
            }
            Request::Window { offset, compare } => {
                incoming.window = Window::at(offset, incoming.size);
                incoming.hashes = vec![None; incoming.window.blocks() as usize];
                if compare {
                    let hashes =
                        if incoming.has_old_content { incoming.hash(&writer, &mut buffer)? } else { Vec::new() };
                    channel.send(&Reply::Hashes(hashes))?;
                    channel.flush()?;
                }
            }
            Request::Block(number) if number < incoming.window.blocks() => {
                let (offset, length) = incoming.window.block(number);
                channel.stream.read_exact(&mut buffer[..length])?;
                incoming.write(&writer, offset, &buffer[..length])?;
                incoming.hashes[number as usize] = None;
            }
            Request::Check(expected) => {
                if hash_of_hashes(&incoming.hash(&writer, &mut buffer)?) != expected {
                    return Err(TransferError::ContentDiffers(writer.file()?.1.to_owned()));
                }
            }
            Request::Hole { offset, length } if offset.saturating_add(length) <= incoming.size => {
                let (file, path) = writer.file()?;
                if incoming.has_old_content {
                    punch_hole(file, offset, length).map_err(failed_to("write", path))?;
                }
            }
            Request::EndPass => return Ok(writer.finish()?),
            _ => return Err(TransferError::Protocol),
        }
    }
}

fn add_entry(writer: &mut TreeWriter, depth: usize, name: &OsStr, change: Change) -> Result<Incoming, FileError> {
    match change {
        Change::None => writer.keep(depth, name)?,
        Change::Link { first } => writer.add_link(depth, name, Path::new(OsStr::from_bytes(&first)))?,
        Change::Other { attributes, kind } => writer.add(depth, name, &kind, attributes)?,
        Change::File { attributes, size, has_holes, compare } => {
            let mut has_old_content = false;
            if compare {
                has_old_content = writer.add_existing_file(depth, name, attributes)?;
            } else {
                writer.add(depth, name, &Kind::File, attributes)?;
            }
            let (file, path) = writer.file()?;
            file.set_len(size).map_err(failed_to("write", path))?;
            return Ok(Incoming { size, has_holes, has_old_content, ..Incoming::default() });
        }
    }
    Ok(Incoming::default())
}

impl Incoming {
    fn write(&self, writer: &TreeWriter, offset: u64, block: &[u8]) -> Result<(), FileError> {
        let (file, path) = writer.file()?;
        let written = if self.has_holes {
            write_with_holes(file, offset, block, self.has_old_content)
        } else {
            file.write_all_at(block, offset)
        };
        written.map_err(failed_to("write", path))
    }

    /// The hashes of the window's blocks. Those that are not known are read from the file.
    fn hash(&mut self, writer: &TreeWriter, buffer: &mut [u8]) -> Result<Vec<Hash>, FileError> {
        let (file, path) = writer.file()?;
        for (number, known) in (0..).zip(&mut self.hashes) {
            if known.is_none() {
                *known = Some(hash(self.window.read(file, number, buffer).map_err(failed_to("read", path))?));
            }
        }
        Ok(self.hashes.iter().flatten().copied().collect())
    }
}
