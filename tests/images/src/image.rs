//! An image as a registry serves it, and as `docker save` writes it.

use crate::Layer;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use std::io::Write;
use std::sync::Arc;

#[derive(Clone)]
pub struct Blob {
    /// `sha256:…`
    pub digest: String,
    pub bytes: Arc<[u8]>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MediaTypes {
    Docker,
    Oci,
}

#[derive(Clone)]
pub struct Image {
    pub architecture: &'static str,
    pub media_types: MediaTypes,
    /// The `config` object of its configuration.
    pub config: Value,
    /// As transferred.
    pub layers: Vec<Blob>,
    diff_ids: Vec<String>,
}

pub fn own_architecture() -> &'static str {
    if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" }
}

impl Blob {
    pub fn of(bytes: impl Into<Arc<[u8]>>) -> Self {
        let bytes = bytes.into();
        Self { digest: format!("sha256:{}", hex::encode(ring::digest::digest(&ring::digest::SHA256, &bytes))), bytes }
    }

    pub fn hex(&self) -> &str {
        self.digest.trim_start_matches("sha256:")
    }

    fn descriptor(&self, media_type: &str) -> Value {
        json!({ "mediaType": media_type, "digest": self.digest, "size": self.bytes.len() })
    }

    fn of_json(value: &Value) -> Self {
        Self::of(serde_json::to_vec(value).unwrap())
    }
}

impl Image {
    pub fn new(config: Value) -> Self {
        let architecture = own_architecture();
        Self { architecture, media_types: MediaTypes::Docker, config, layers: Vec::new(), diff_ids: Vec::new() }
    }

    /// Adds a layer on top, compressed with gzip.
    pub fn layer(self, layer: Layer) -> Self {
        self.layer_with(layer, |plain| {
            let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::new(2));
            encoder.write_all(plain).unwrap();
            encoder.finish().unwrap()
        })
    }

    pub fn layer_with(mut self, layer: Layer, compress: impl FnOnce(&[u8]) -> Vec<u8>) -> Self {
        let plain = Blob::of(layer.finish());
        self.layers.push(Blob::of(compress(&plain.bytes)));
        self.diff_ids.push(plain.digest);
        self
    }

    pub fn config_blob(&self) -> Blob {
        Blob::of_json(&json!({
            "architecture": self.architecture,
            "os": "linux",
            "config": self.config,
            "rootfs": { "type": "layers", "diff_ids": self.diff_ids },
        }))
    }

    pub fn manifest(&self) -> Blob {
        let (config_type, layer_type) = match self.media_types {
            MediaTypes::Docker => {
                ("application/vnd.docker.container.image.v1+json", "application/vnd.docker.image.rootfs.diff.tar.gzip")
            }
            MediaTypes::Oci => {
                ("application/vnd.oci.image.config.v1+json", "application/vnd.oci.image.layer.v1.tar+gzip")
            }
        };
        let layer = |blob: &Blob| {
            let is_zstd = blob.bytes.starts_with(&[0x28, 0xb5]);
            blob.descriptor(if is_zstd { "application/vnd.oci.image.layer.v1.tar+zstd" } else { layer_type })
        };
        Blob::of_json(&json!({
            "schemaVersion": 2,
            "mediaType": self.manifest_type(),
            "config": self.config_blob().descriptor(config_type),
            "layers": self.layers.iter().map(layer).collect::<Vec<_>>(),
        }))
    }

    /// An index of images for several platforms, with the media types of the first.
    pub fn index(images: &[&Image]) -> Blob {
        let entry = |image: &&Image| {
            let mut descriptor = image.manifest().descriptor(image.manifest_type());
            descriptor["platform"] = json!({ "os": "linux", "architecture": image.architecture });
            descriptor
        };
        let media_type = match images[0].media_types {
            MediaTypes::Docker => "application/vnd.docker.distribution.manifest.list.v2+json",
            MediaTypes::Oci => "application/vnd.oci.image.index.v1+json",
        };
        Blob::of_json(
            &json!({ "schemaVersion": 2, "mediaType": media_type, "manifests": images.iter().map(entry).collect::<Vec<_>>() }),
        )
    }

    /// An archive for `docker load`.
    pub fn archive(&self, name: &str) -> Vec<u8> {
        let paths: Vec<String> = self.layers.iter().map(|blob| format!("{}/layer.tar", blob.hex())).collect();
        let manifest = json!([{ "Config": "config.json", "RepoTags": [name], "Layers": paths }]);
        let mut archive = Layer::default().file("config.json", 0o644, self.config_blob().bytes);
        for (path, blob) in paths.iter().zip(&self.layers) {
            archive = archive.file(path, 0o644, &blob.bytes);
        }
        archive.file("manifest.json", 0o644, manifest.to_string()).finish()
    }

    fn manifest_type(&self) -> &'static str {
        match self.media_types {
            MediaTypes::Docker => "application/vnd.docker.distribution.manifest.v2+json",
            MediaTypes::Oci => "application/vnd.oci.image.manifest.v1+json",
        }
    }
}
