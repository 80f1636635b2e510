//! Tells the peers in a benchmark, which are other products and our earlier releases, from floors such as plain routing.

use anyhow::{Context, Result};
use std::process::Command;

/// Where a peer's version comes from.
#[derive(Clone, Copy)]
enum Version {
    /// The installed Debian package.
    Package(&'static str),
    Pinned(&'static str),
    /// The name of the series has it, or the benchmark simulates the peer.
    Absent,
}

/// The words by which a series names a peer. The first match counts.
const PEERS: [(&str, Version); 13] = [
    ("Consul", Version::Pinned(netns::artifacts::CONSUL)),
    ("docker compose", Version::Pinned(netns::compose::DOCKER_COMPOSE)),
    ("docker run", Version::Package("docker.io")),
    ("Docker", Version::Package("docker.io")),
    ("HAProxy", Version::Package("haproxy")),
    ("HPA", Version::Absent),
    ("keepalived", Version::Package("keepalived")),
    ("Knot", Version::Package("knot")),
    ("nftables", Version::Package("nftables")),
    ("nginx", Version::Package("nginx")),
    ("Nomad", Version::Absent),
    ("Podman", Version::Package("podman")),
    ("restic", Version::Package("restic")),
];

pub fn is_peer(series: &str) -> bool {
    let is_release = series.split('.').count() == 3 && series.split('.').all(|part| part.parse::<u32>().is_ok());
    is_release || find(series).is_some()
}

/// The name and the version on this machine of the peer that a series has measured, such as `nginx 1.22.1`.
pub fn with_version(series: &str) -> Result<Option<String>> {
    let Some((name, version)) = find(series) else { return Ok(None) };
    let version = match version {
        Version::Absent => return Ok(None),
        Version::Pinned(version) => version.to_owned(),
        Version::Package(package) => {
            let mut query = Command::new("dpkg-query");
            query.args(["--show", "--showformat", "${source:Upstream-Version}", package]);
            netns::run(&mut query).with_context(|| format!("failed to find the version of {name}"))?
        }
    };
    // Debian adds `+dfsg1` or `+ds1` to sources that it has packed anew.
    let (upstream, _) = version.split_once('+').unwrap_or((&version, ""));
    Ok(Some(format!("{name} {}", upstream.trim())))
}

fn find(series: &str) -> Option<(&'static str, Version)> {
    PEERS.into_iter().find(|(name, _)| series.contains(name))
}
