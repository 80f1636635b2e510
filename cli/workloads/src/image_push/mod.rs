//! Sends the cluster those layers of a local image that it lacks.

mod archive;
mod engine;

pub use engine::Engine;

use anyhow::{Context, Result, bail, ensure};
use archive::Archive;
use cli_base::client::{Endpoint, status_of};
use cli_base::output::human_bytes;
use nomad_api::pushed_images::{PushReply, PushedImage, split_reference};
use serde::de::IgnoredAny;
use serde_json::Value;
use std::fs::File;
use std::path::Path;

pub const PATH: &str = "/v1/mesh/images";
/// A node that has taken a layer may fail before the layer is copied.
const ATTEMPTS: usize = 3;

pub fn from_engine(endpoint: &Endpoint, engine: &Engine, reference: &str) -> Result<PushedImage> {
    let name = name_of(reference)?;
    // Saving takes long, and an unchanged image needs none.
    if let Some(found) = engine.inspect(&name)
        && let PushReply { image: Some(image), .. } =
            endpoint.put(PATH, &PushedImage { name: name.clone(), ..found })?
    {
        return Ok(report(image, 0, 0));
    }
    let save = |platform| {
        Archive::open(engine.save(&name, platform)?, &name).context("failed to read what the engine has saved")
    };
    let platforms = platforms(endpoint)?;
    let mut archive = save(None)?;
    // The engine may have the image for the nodes too. If not, the push says what is wrong.
    if !fits(&archive, &platforms)
        && engine.has_flag("save", "--platform")
        && let Ok(other) = save(platforms.first().map(String::as_str))
    {
        archive = other;
    }
    push(endpoint, &archive)
}

/// Those of the nodes, such as `linux/amd64`. Empty if the server is too old to tell.
pub fn platforms(endpoint: &Endpoint) -> Result<Vec<String>> {
    match endpoint.get("/v1/mesh/image-platforms") {
        Err(error) if matches!(status_of(&error), Some(404 | 501)) => Ok(Vec::new()),
        listed => listed,
    }
}

fn fits(archive: &Archive, platforms: &[String]) -> bool {
    platforms.is_empty() || archive.platform.as_ref().is_none_or(|own| platforms.contains(own))
}

pub fn from_archive(endpoint: &Endpoint, path: &Path, reference: &str) -> Result<PushedImage> {
    let file = File::open(path).with_context(|| format!("failed to read {}", path.display()))?;
    let archive = Archive::open(file, &name_of(reference)?);
    push(
        endpoint,
        &archive.with_context(|| format!("failed to read {} as an archive of `docker save`", path.display()))?,
    )
}

fn push(endpoint: &Endpoint, archive: &Archive) -> Result<PushedImage> {
    let platforms = platforms(endpoint)?;
    ensure!(
        fits(archive, &platforms),
        "{} is for {}, but the nodes run {}; build it with --platform, or set `platform` in the Compose file",
        archive.image.name,
        archive.platform.as_deref().unwrap_or_default(),
        platforms.join(" and ")
    );
    let mut layers = 0;
    let mut bytes = 0;
    for _ in 0..=ATTEMPTS {
        let reply: PushReply = endpoint.put(PATH, &archive.image)?;
        if let Some(image) = reply.image {
            return Ok(report(image, layers, bytes));
        }
        for id in &reply.missing {
            let blob = archive.compressed(id).context("failed to compress a layer")?;
            bytes += blob.metadata()?.len();
            layers += usize::from(*id != archive.image.id);
            endpoint.put_bytes::<IgnoredAny>(&format!("/v1/mesh/image-blob/{id}"), blob)?;
        }
    }
    bail!("the nodes keep losing the layers of {}; see `meshctl node status`", archive.image.name)
}

fn report(image: PushedImage, layers: usize, bytes: u64) -> PushedImage {
    let PushedImage { name, id, .. } = &image;
    let sent = format!("sent {layers} of {} layers ({})", image.layers.len(), human_bytes(bytes));
    eprintln!("Pushed {name} ({id:.12}): {sent}; stored on {}", image.nodes.join(", "));
    image
}

fn name_of(reference: &str) -> Result<String> {
    let (name, id) = split_reference(reference);
    ensure!(id.is_none(), "an image is pushed under a name and a tag; leave out the digest");
    Ok(name)
}

fn blob_ids(digests: &Value) -> Option<Vec<String>> {
    digests.as_array()?.iter().map(|digest| Some(digest.as_str()?.strip_prefix("sha256:")?.to_owned())).collect()
}

fn temporary_file() -> Result<File> {
    tempfile::tempfile().context("failed to create a temporary file; set TMPDIR to a directory with room for the image")
}
