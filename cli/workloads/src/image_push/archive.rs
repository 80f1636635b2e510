//! Reads an archive of `docker save` or `podman save`.

use super::{blob_ids, temporary_file};
use anyhow::{Context, Result, bail, ensure};
use flate2::Compression;
use flate2::read::{GzEncoder, MultiGzDecoder};
use nomad_api::pushed_images::{PushedImage, split_reference};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;

const MEMBERS_MAX: usize = 10_000;
const DOCUMENT_BYTES_MAX: u64 = 4 << 20;
const GZIP: [u8; 3] = [0x1f, 0x8b, 8];
const ZSTD: [u8; 3] = [0x28, 0xb5, 0x2f];

/// An element of `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SavedImage {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

#[derive(Clone, Copy)]
struct Member {
    offset: u64,
    size: u64,
}

pub(super) struct Archive {
    file: File,
    /// By ID.
    blobs: BTreeMap<String, Member>,
    pub image: PushedImage,
    /// Such as `linux/amd64`. `None` if the image names none.
    pub platform: Option<String>,
}

impl Archive {
    /// `name` chooses among several images. An only image may have any name.
    pub fn open(mut file: File, name: &str) -> Result<Self> {
        file.rewind()?;
        if begins_with(&file, 0, GZIP) {
            let mut plain = temporary_file()?;
            io::copy(&mut MultiGzDecoder::new(file), &mut plain)?;
            plain.rewind()?;
            file = plain;
        }
        let members = index(&file)?;
        let member =
            |path: &str| {
                members.get(path.trim_start_matches("./")).copied().with_context(|| {
 // Some versions with containerd's store leave out the layers that images share.
 format!("it has no {path}; if an engine has saved it so, remove the image there, and pull or build it again") })
            };
        let read = |path: &str| -> Result<Vec<u8>> {
            let Member { offset, size } = member(path)?;
            ensure!(size <= DOCUMENT_BYTES_MAX, "{path} is too large");
            let mut content = vec![0; size as usize];
            file.read_exact_at(&mut content, offset)?;
            Ok(content)
        };

        let saved = choose(serde_json::from_slice(&read("manifest.json")?).context("invalid manifest.json")?, name)?;
        let config = read(&saved.config)?;
        let id = hex::encode(pki::sha256(&config));
        let config: Value = serde_json::from_slice(&config).context("invalid image configuration")?;
        let layers = blob_ids(&config["rootfs"]["diff_ids"]).filter(|layers| layers.len() == saved.layers.len());
        let layers = layers.context("its manifest and its configuration list different layers")?;
        let image = PushedImage { name: name.to_owned(), id, layers, ..PushedImage::default() };
        let paths = saved.layers.iter().chain([&saved.config]);
        // Some engines leave out layers that another image shares. The cluster may have those.
        let blobs = image.blobs().zip(paths).filter_map(|(id, path)| Some((id.clone(), member(path).ok()?))).collect();
        let [os, architecture] = ["os", "architecture"].map(|key| config[key].as_str().filter(|text| !text.is_empty()));
        let platform = architecture.map(|architecture| format!("{}/{architecture}", os.unwrap_or("linux")));
        Ok(Self { file, blobs, image, platform })
    }

    /// A blob in a file of its own.
    pub fn compressed(&self, id: &str) -> Result<File> {
        let Member { offset, size } = *self.blobs.get(id).with_context(|| {
            format!(
                "the archive lacks the layer {id:.12}; remove the image from the engine, and pull or build it again"
            )
        })?;
        (&self.file).seek(SeekFrom::Start(offset))?;
        let mut content = (&self.file).take(size);
        let mut copy = temporary_file()?;
        if begins_with(&self.file, offset, GZIP) || begins_with(&self.file, offset, ZSTD) {
            io::copy(&mut content, &mut copy)?;
        } else {
            io::copy(&mut GzEncoder::new(content, Compression::fast()), &mut copy)?;
        }
        copy.rewind()?;
        Ok(copy)
    }
}

fn index(file: &File) -> Result<BTreeMap<String, Member>> {
    let mut members = BTreeMap::new();
    let mut links = Vec::new();
    let mut archive = tar::Archive::new(file);
    for entry in archive.entries_with_seek()?.take(MEMBERS_MAX) {
        let entry = entry.ok().context("it is not a complete tar file")?;
        let path = entry.path()?.to_string_lossy().trim_start_matches("./").to_owned();
        match entry.link_name()? {
            // A layer that occurs several times is stored once.
            Some(target) => links.push((path, target.to_string_lossy().trim_start_matches("../").to_owned())),
            None => drop(members.insert(path, Member { offset: entry.raw_file_position(), size: entry.size() })),
        }
    }
    for (path, target) in links {
        members.extend(members.get(&target).map(|member| (path, *member)));
    }
    Ok(members)
}

fn choose(mut images: Vec<SavedImage>, name: &str) -> Result<SavedImage> {
    // Podman puts `localhost/` before the names of images that it has built.
    let is_wanted =
        |tag: &String| [tag, tag.trim_start_matches("localhost/")].iter().any(|tag| split_reference(tag).0 == name);
    match images.iter().position(|image| images.len() == 1 || image.repo_tags.iter().flatten().any(is_wanted)) {
        Some(position) => Ok(images.swap_remove(position)),
        None => bail!("none of its {} images is called {name}", images.len()),
    }
}

fn begins_with(file: &File, offset: u64, magic: [u8; 3]) -> bool {
    let mut found = [0; 3];
    file.read_exact_at(&mut found, offset).is_ok() && found == magic
}
