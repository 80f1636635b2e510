//! Interprets an artifact's source and options, in the notation of go-getter that job files use. Servers and the CLI use
//! it to refuse what cannot work when a job is submitted, and nodes to fetch.

pub mod bucket;
mod checksum;
mod error;
mod plan;
#[cfg(test)]
mod tests;

pub use checksum::{Checksum, Digest};
pub use error::{PathProblem, SourceError, SourceProblem};
pub use plan::{Archive, ChecksumSource, Compression, Getter, Plan, Repository, SshKey, check_relative};

use model::Artifact;
use model::interpolation::has_references;

/// Checks a submitted artifact as far as that is possible before a node has resolved its references.
pub fn check(artifact: &Artifact) -> Result<(), SourceError> {
    // Nodes resolve and confine the destination.
    let mut known = Artifact { destination: String::new(), ..artifact.clone() };
    known.options.retain(|name, value| {
        !(has_references(value) && matches!(name.as_str(), "archive" | "checksum" | "depth" | "sshkey"))
    });
    let Err(error) = Plan::of(&known) else { return Ok(()) };
    let is_certain = match &error.reason {
        _ if !has_references(&artifact.source) => true,
        SourceProblem::UnsupportedGetter(name) | SourceProblem::UnsupportedScheme(name) => !has_references(name),
        _ => false,
    };
    if is_certain { Err(error) } else { Ok(()) }
}

/// The URL without credentials and query, for messages.
pub fn redacted(url: &str) -> String {
    let plain = url.split('?').next().unwrap_or(url);
    match plain.split_once("://") {
        Some((scheme, rest)) => {
            let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
            format!("{scheme}://{}/{path}", host.rsplit('@').next().unwrap_or(host))
        }
        None => plain.to_owned(),
    }
}
