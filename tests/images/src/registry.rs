//! The files of Debian's `docker-registry`. Images are written straight into its storage, so that publishing needs no
//! network.

use crate::{Blob, Image};
use std::fs;
use std::path::{Path, PathBuf};

pub struct Storage {
    dir: PathBuf,
}

impl Storage {
    pub fn new(dir: &Path) -> Self {
        fs::create_dir_all(dir).unwrap();
        Self { dir: dir.to_owned() }
    }

    /// Writes a configuration and returns the command that serves with it. `more` is YAML that continues the `http`
    /// section, or begins others.
    pub fn command(&self, address: &str, more: &str) -> [String; 3] {
        let file = self.dir.join(format!("{address}.yml"));
        let text = format!(
            "version: 0.1\nlog: {{level: error, accesslog: {{disabled: true}}}}\n\
             storage: {{filesystem: {{rootdirectory: {}}}}}\nhttp:\n  addr: {address}\n  secret: test\n{more}",
            self.dir.display()
        );
        fs::write(&file, text).unwrap();
        ["docker-registry".to_owned(), "serve".to_owned(), file.display().to_string()]
    }

    /// Several images are published under an index.
    pub fn publish(&self, repository: &str, tag: &str, images: &[&Image]) {
        let top = self.dir.join("docker/registry/v2/repositories").join(repository);
        for image in images {
            for blob in image.layers.iter().chain([&image.config_blob()]) {
                self.add(blob, &top.join("_layers/sha256").join(blob.hex()));
            }
            self.add_manifest(&image.manifest(), &top);
        }
        let tagged = if let [only] = images { only.manifest() } else { Image::index(images) };
        self.add_manifest(&tagged, &top);
        self.add(&tagged, &top.join("_manifests/tags").join(tag).join("current"));
    }

    /// The file with a blob's content.
    pub fn blob_path(&self, blob: &Blob) -> PathBuf {
        self.dir.join("docker/registry/v2/blobs/sha256").join(&blob.hex()[..2]).join(blob.hex()).join("data")
    }

    fn add_manifest(&self, manifest: &Blob, repository: &Path) {
        self.add(manifest, &repository.join("_manifests/revisions/sha256").join(manifest.hex()));
    }

    fn add(&self, blob: &Blob, link_dir: &Path) {
        for (path, content) in
            [(self.blob_path(blob), &blob.bytes[..]), (link_dir.join("link"), blob.digest.as_bytes())]
        {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
    }
}
