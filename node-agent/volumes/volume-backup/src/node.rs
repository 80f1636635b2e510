//! Converts between the entries of a volume and the nodes of restic's trees.

use crate::repository::ROOT_NAME;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType};
use serde_json::json;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use volume_files::{Attributes, Entry, FileError, Kind, Time, failed_to};

/// restic stores modes as Go's `fs.FileMode`. These are its bits for setuid, setgid and sticky, after those of Unix.
const SPECIAL_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
const MODE_DIRECTORY: u32 = 1 << 31;
const MODE_SYMLINK: u32 = 1 << 27;
const MODE_DEVICE: u32 = 1 << 26;
const MODE_FIFO: u32 = 1 << 25;
const MODE_SOCKET: u32 = 1 << 24;
const MODE_CHAR_DEVICE: u32 = 1 << 21;

pub(crate) fn node_of(entry: &Entry) -> Result<Node, FileError> {
    let (node_type, mut mode) = match &entry.kind {
        Kind::Directory => (NodeType::Dir, MODE_DIRECTORY),
        Kind::File => (NodeType::File, 0),
        Kind::Symlink { target } => (NodeType::from_link(Path::new(OsStr::from_bytes(target))), MODE_SYMLINK),
        Kind::Fifo => (NodeType::Fifo, MODE_FIFO),
        Kind::Socket => (NodeType::Socket, MODE_SOCKET),
        Kind::CharDevice(device) => (NodeType::Chardev { device: *device }, MODE_DEVICE | MODE_CHAR_DEVICE),
        Kind::BlockDevice(device) => (NodeType::Dev { device: *device }, MODE_DEVICE),
    };
    let attributes = &entry.attributes;
    mode |= attributes.mode & 0o777;
    for (unix, go) in SPECIAL_BITS {
        if attributes.mode & unix != 0 {
            mode |= go;
        }
    }

    let mut metadata = Metadata {
        mode: Some(mode),
        mtime: Some(timestamp_of(attributes.modified)),
        // As restic does: real access times would make every backup store all directories again.
        atime: Some(timestamp_of(attributes.modified)),
        ctime: Some(timestamp_of(entry.changed)),
        uid: Some(attributes.uid),
        gid: Some(attributes.gid),
        inode: entry.inode,
        device_id: entry.device,
        size: entry.size,
        links: if entry.kind == Kind::Directory { 0 } else { entry.links },
        ..Metadata::default()
    };
    for (name, value) in &attributes.xattrs {
        let failed =
            |reason: String| failed_to("store an extended attribute of", &entry.path)(io::Error::other(reason));
        let name = str::from_utf8(name).map_err(|_| failed("its name is not UTF-8".to_owned()))?;
        // The library does not export this type, so it is built from its stored form.
        let xattr = serde_json::from_value(json!({ "name": name, "value": STANDARD.encode(value) }));
        metadata.extended_attributes.push(xattr.map_err(|error| failed(error.to_string()))?);
    }
    let name = if entry.depth == 0 { OsStr::new(ROOT_NAME) } else { entry.name() };
    Ok(Node::new_node(name, node_type, metadata))
}

pub(crate) fn kind_of(node: &Node) -> Kind {
    match &node.node_type {
        NodeType::Dir => Kind::Directory,
        NodeType::File => Kind::File,
        link @ NodeType::Symlink { .. } => Kind::Symlink { target: link.to_link().as_os_str().as_bytes().to_vec() },
        NodeType::Fifo => Kind::Fifo,
        NodeType::Socket => Kind::Socket,
        NodeType::Chardev { device } => Kind::CharDevice(*device),
        NodeType::Dev { device } => Kind::BlockDevice(*device),
    }
}

pub(crate) fn attributes_of(Node { meta, .. }: &Node) -> Attributes {
    let go_mode = meta.mode.unwrap_or_default();
    let special_bits = SPECIAL_BITS.iter().filter(|(_, go)| go_mode & go != 0).map(|(unix, _)| unix).sum::<u32>();
    let xattrs = meta.extended_attributes.iter();
    Attributes {
        mode: (go_mode & 0o777) | special_bits,
        uid: meta.uid.unwrap_or_default(),
        gid: meta.gid.unwrap_or_default(),
        modified: meta.mtime.map(time_of).unwrap_or_default(),
        accessed: meta.atime.map(time_of).unwrap_or_default(),
        xattrs: xattrs
            .map(|xattr| (xattr.name.clone().into_bytes(), xattr.value.clone().unwrap_or_default()))
            .collect(),
    }
}

/// The format has only the years 1 to 9999.
fn timestamp_of(time: Time) -> Timestamp {
    const YEAR_2: i64 = -62_104_060_800;
    const YEAR_9999: i64 = 253_370_764_800;
    Timestamp::new(time.seconds.clamp(YEAR_2, YEAR_9999), time.nanos as i32).unwrap_or_default()
}

fn time_of(timestamp: Timestamp) -> Time {
    let nanos = timestamp.as_nanosecond();
    Time { seconds: nanos.div_euclid(1_000_000_000) as i64, nanos: nanos.rem_euclid(1_000_000_000) as u32 }
}
