//! Paths of the artifacts that `cargo xtask test` creates.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The last releases on conda-forge that are under the MPL.
pub const NOMAD: &str = "1.6.3";
pub const CONSUL: &str = "1.7.3";
/// What users migrate from, with Traefik in fabio's place.
pub const OLD_STACK: [(&str, &str); 3] = [("nomad", NOMAD), ("consul", CONSUL), ("traefik", "3.7.1")];

static OPTIMISED: OnceLock<()> = OnceLock::new();

/// Cargo's target directory. It is derived from this program's own path, because cargo has several settings that move it.
pub fn target_dir() -> PathBuf {
    let program = std::env::current_exe().unwrap_or_default();
    let platform = program.ancestors().find(|directory| directory.ends_with(platform()));
    platform.and_then(Path::parent).map_or_else(|| repository_file("target").into(), Path::to_owned)
}

/// The directory of a program that `cargo xtask` installs.
pub fn tool(name: &str) -> PathBuf {
    target_dir().join("tools").join(name)
}

fn platform() -> String {
    format!("{}-unknown-linux-gnu", std::env::consts::ARCH)
}

fn built(path: &str) -> String {
    target_dir().join(path).to_string_lossy().into_owned()
}

/// The `meshctl` binary under test.
pub fn binary() -> String {
    let profile = if OPTIMISED.get().is_some() { "release" } else { "debug" };
    built(&format!("{}/{profile}/meshctl", platform()))
}

/// The build with the client commands alone.
pub fn client_binary() -> String {
    built(&format!("{}/debug/meshctl-client", platform()))
}

/// Makes [`binary`] return the optimised build of `cargo xtask bench` from now on.
pub fn measure_optimised() {
    OPTIMISED.get_or_init(|| ());
}

/// The application behind the load balancer of [`crate::alb`].
pub fn lab_app() -> String {
    built(&format!("{}/debug/lab-app", platform()))
}

/// An object with one XDP program that passes everything.
pub fn pass_object() -> String {
    repository_file("tests/netns/objects/pass.bpf.o")
}

/// An object with the XDP program that keeps datagrams going.
pub fn wheel_object() -> String {
    repository_file("tests/netns/objects/wheel.bpf.o")
}

/// The directory for logs and captures of failed labs.
pub fn failures() -> String {
    built("netns")
}

/// A Python with the API clients of tests/conformance, which `cargo xtask setup` installs.
pub fn python() -> String {
    built("tools/python-clients/bin/python")
}

/// The server of Vault or of OpenBao: the one that `cargo xtask setup` installs if it can, or one on the PATH.
pub fn vault() -> Option<String> {
    let own = built("tools/vault-2.0.1/bin/vault");
    let path = std::env::var("PATH").unwrap_or_default();
    let on_path = path.split(':').flat_map(|dir| ["vault", "bao"].map(|name| format!("{dir}/{name}")));
    std::iter::once(own).chain(on_path).find(|file| Path::new(file).is_file())
}

/// The Prometheus that `cargo xtask setup` installs if it can. Unlike Debian's, it has Consul's service discovery.
pub fn prometheus() -> Option<String> {
    Some(built("tools/prometheus-2.34.0/bin/prometheus")).filter(|file| Path::new(file).is_file())
}

/// The directory into which `cargo xtask setup` installs the npm package `oidc-provider`.
pub fn oidc_provider() -> Option<String> {
    Some(built("tools/oidc-provider")).filter(|home| Path::new(home).join("node_modules/oidc-provider").is_dir())
}

/// The directory into which `cargo xtask slow-tests` unpacks the packages of ufw and firewalld.
pub fn firewalls() -> Option<String> {
    Some(built("tools/firewalls")).filter(|home| Path::new(home).is_dir())
}

/// A file of the repository.
pub fn repository_file(path: &str) -> String {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path).to_string_lossy().into_owned()
}
