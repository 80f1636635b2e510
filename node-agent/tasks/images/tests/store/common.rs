//! A store in a temporary directory.

use docker_client::Auth;
use images::{Fetched, RegistrySettings, Request, Settings, Store};
use serde_json::json;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use test_images::{Image, Layer};

pub struct TestStore {
    pub dir: tempfile::TempDir,
    pub settings: Settings,
}

impl TestStore {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let settings = Settings { root: dir.path().join("store"), image_bytes_max: 64 << 20, registries: [].into() };
        Self { dir, settings }
    }

    pub fn configure(&mut self, host: &str, settings: RegistrySettings) {
        self.settings.registries.insert(host.to_owned(), settings);
    }

    pub fn store(&self) -> Store {
        Store::new(self.settings.clone())
    }

    /// The error is the line that a user would see.
    pub fn fetch(&self, request: Request) -> Result<Fetched, String> {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(self.store().fetch(request, Arc::default())).map_err(|error| usertext::one_line(&error))
    }

    /// Checks that the fetch fails for this reason, and leaves nothing.
    #[track_caller]
    pub fn assert_refuses(&self, request: Request, reason: &str) {
        let before = self.content();
        let error = self.fetch(request).unwrap_err();
        assert!(error.contains(reason), "expected `{reason}` in: {error}");
        assert_eq!(self.content(), before, "after: {error}");
    }

    /// The images, layers and unfinished work.
    pub fn content(&self) -> Vec<PathBuf> {
        let list = |name| fs::read_dir(self.settings.root.join(name)).into_iter().flatten();
        let mut all: Vec<_> =
            ["images", "layers", "staging"].into_iter().flat_map(list).map(|it| it.unwrap().path()).collect();
        all.sort();
        all
    }
}

pub fn request(name: &str) -> Request {
    Request {
        name: name.to_owned(),
        namespace: Some("default".to_owned()),
        timeout: Duration::from_secs(60),
        ..Request::default()
    }
}

pub fn login(username: &str, password: &str) -> Option<Auth> {
    Some(Auth { username: username.to_owned(), password: password.to_owned(), ..Auth::default() })
}

/// An image with a layer for each text, which is in its file `text`.
pub fn image(texts: &[&str]) -> Image {
    let layer = |image: Image, text: &&str| image.layer(Layer::default().file("text", 0o644, text));
    texts.iter().fold(Image::new(json!({ "Cmd": ["run"], "Env": null, "Volumes": null })), layer)
}

/// The texts of such an image.
pub fn texts(fetched: &Fetched) -> Vec<String> {
    fetched.lease.layers.iter().map(|layer| read(layer, "text")).collect()
}

pub fn read(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join(name)).unwrap()
}

/// Bytes that do not compress.
pub fn noise(seed: u64, length: usize) -> Vec<u8> {
    let next =
        |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407));
    std::iter::successors(Some(seed), next)
        .flat_map(|state| ((state >> 32) as u32).to_le_bytes())
        .take(length)
        .collect()
}
