//! Loads an image from an archive of `docker save` or `podman save`.

use crate::blob::{self, Hashing, hex_of, sha256, verify};
use crate::error::Error;
use crate::image::{DOCUMENT_BYTES_MAX, RunConfig, parse_config};
use crate::layer::normalize;
use crate::pull::{Destination, Staged};
use crate::tar_stream::TarStream;
use oci_spec::distribution::Reference;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// An archive has three files for each layer of each image.
const MEMBERS_MAX: usize = 10_000;

/// An element of `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SavedImage {
    config: PathBuf,
    repo_tags: Option<Vec<String>>,
    layers: Vec<PathBuf>,
}

struct Archive {
    file: File,
    members: BTreeMap<PathBuf, Member>,
}

enum Member {
    File {
        offset: u64,
        size: u64,
    },
    /// A layer that occurs several times is stored once.
    Link(PathBuf),
}

pub(crate) fn load(file: File, name: &Reference, to: &Destination) -> Result<Staged, Error> {
    let archive = Archive::index(decompressed(file, to)?)?;
    let saved = find_image(&archive, name)?;
    let config_json = archive.read(&saved.config)?;
    let config = parse_config(&config_json, saved.layers.len(), false)?;

    // A layer is identified by its content, whatever the archive says.
    let mut layers = Vec::new();
    for (path, diff_id) in saved.layers.iter().zip(config.rootfs().diff_ids()) {
        let hex = Hashing::new(archive.open(path)?).finish()?;
        let mut magic = Vec::new();
        archive.open(path)?.take(6).read_to_end(&mut magic).map_err(Error::Archive)?;
        if blob::compression(&magic).is_none() {
            verify(hex_of(diff_id)?, &hex).map_err(blob::in_layer(hex_of(diff_id)?))?;
        }
        layers.push(hex);
    }

    let sources = to.store.images_with_layers(&layers, to.namespace.as_deref());
    let distinct: BTreeMap<&String, &PathBuf> = layers.iter().zip(&saved.layers).collect();
    for (hex, path) in distinct {
        if !sources.iter().any(|source| source.image.layers.contains(hex)) {
            let unpack = |root: &Path| blob::unpack(archive.open(path)?, hex, root, &to.budget);
            to.staging.add_layer(hex, unpack).map_err(blob::in_layer(hex))?;
        }
    }
    Ok(Staged {
        digest: format!("sha256:{}", sha256(&config_json)),
        layers,
        config: RunConfig::of(&config, &config_json),
        sources,
    })
}

/// The manifest is at the archive's end, so a compressed archive is written out first.
fn decompressed(file: File, to: &Destination) -> Result<File, Error> {
    let mut magic = [0; 6];
    if file.read_exact_at(&mut magic, 0).is_err() || blob::compression(&magic).is_none() {
        return Ok(file);
    }
    let path = to.staging.path.join("archive");
    let mut plain =
        File::options().read(true).write(true).create_new(true).open(&path).map_err(Error::io("create", &path))?;
    match io::copy(&mut to.budget.meter(blob::decompress(file)?), &mut plain) {
        Ok(_) => Ok(plain),
        Err(error) if error.raw_os_error().is_some() => Err(Error::io("write", &path)(error)),
        Err(error) => Err(Error::of_reader(error)),
    }
}

fn find_image(archive: &Archive, name: &Reference) -> Result<SavedImage, Error> {
    let manifest = archive.read(Path::new("manifest.json"))?;
    let images: Vec<SavedImage> =
        serde_json::from_slice(&manifest).map_err(|error| Error::invalid("manifest.json", error))?;
    let mut names = Vec::new();
    for image in images {
        let tags = image.repo_tags.clone().unwrap_or_default();
        // Podman puts `localhost/` before the names of images that it has built.
        let is_wanted = |tag: &str| tag.parse::<Reference>().is_ok_and(|tag| tag == *name);
        if tags.iter().any(|tag| is_wanted(tag) || is_wanted(tag.trim_start_matches("localhost/"))) {
            return Ok(image);
        }
        names.extend(tags);
    }
    let names = if names.is_empty() { "images without a name".to_owned() } else { names.join(", ") };
    Err(Error::invalid(
        "archive",
        format!("it only has {}; set `image` to the name that was saved", usertext::shorten(&names, 300)),
    ))
}

impl Archive {
    fn index(mut file: File) -> Result<Self, Error> {
        file.rewind().map_err(Error::Archive)?;
        let mut members = BTreeMap::new();
        let mut stream = TarStream::new(BufReader::with_capacity(128 << 10, &file));
        while let Some(entry) = stream.next_entry().map_err(Error::Archive)? {
            if members.len() >= MEMBERS_MAX || entry.path.as_os_str().len() + entry.link.as_os_str().len() > 4096 {
                return Err(Error::invalid(
                    "archive",
                    "it has too many files, or too long names; create it with `docker save`",
                ));
            }
            let Some(path) = normalize(&entry.path) else { continue };
            let member = match entry.header.entry_type() {
                tar::EntryType::Symlink => normalize(&path.with_file_name("").join(&entry.link)).map(Member::Link),
                tar::EntryType::Link => normalize(&entry.link).map(Member::Link),
                _ => Some(Member::File { offset: entry.offset, size: entry.size }),
            };
            members.extend(member.map(|member| (path, member)));
        }
        Ok(Self { file, members })
    }

    /// All readers share the file's position, so only the latest one may be used.
    fn open(&self, path: &Path) -> Result<impl Read + '_, Error> {
        let member = match normalize(path).and_then(|path| self.members.get(&path)) {
            Some(Member::Link(target)) => self.members.get(target),
            member => member,
        };
        let Some(Member::File { offset, size }) = member else {
            return Err(Error::invalid(
                "archive",
                format!("it has no {}; create it with `docker save`", path.display()),
            ));
        };
        (&self.file).seek(SeekFrom::Start(*offset)).map_err(Error::Archive)?;
        Ok((&self.file).take(*size))
    }

    fn read(&self, path: &Path) -> Result<Vec<u8>, Error> {
        let mut content = Vec::new();
        self.open(path)?.take(DOCUMENT_BYTES_MAX as u64 + 1).read_to_end(&mut content).map_err(Error::Archive)?;
        if content.len() > DOCUMENT_BYTES_MAX {
            return Err(Error::invalid("archive", format!("{} is larger than 4 MiB", path.display())));
        }
        Ok(content)
    }
}
