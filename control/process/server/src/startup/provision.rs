//! Opens or creates the server's data directory, as its mode requires: resume, create a cluster, join one, or form one
//! with other servers.

use super::StartError;
use super::bootstrap::{self, BootstrapOutcome};
use crate::cluster::aws::bootstrap::{BootstrapClaim, SealKeyError, store_seal_key};
use crate::cluster::join_client;
use crate::config::{Mode, ServerConfig};
use crate::server_state::ServerIdentity;
use ipnet::IpNet;
use model::{Role, ServerId};
use nix::ifaddrs::getifaddrs;
use pki::{CertificateAuthority, Credentials, KeyAndRequest, LiveCredentials, SealKey, Subject};
use server_core::data_dir::{BootstrapFile, DataDir, DataDirError, ServerFile, StoredCredentials};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;

/// The id of the server that creates the cluster. All other ids are log indices, which are higher.
const FIRST_SERVER: ServerId = ServerId(1);
/// How soon a server that waits to rejoin notices that somebody has emptied its data directory.
const REJOIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Whether this start first has to meet the servers with which it forms a cluster, or wait before it rejoins.
pub fn waits_for_others(config: &ServerConfig) -> bool {
    let is_member = || DataDir::open(&config.data_dir, &config.name).is_ok();
    let is_delayed = || !DataDir::rejoin_delay(&config.data_dir, config.timing.stay_out).is_zero();
    matches!(config.mode, Mode::Form { .. }) && (!is_member() || is_delayed())
}

/// Whether the directory is that of a server, which may be running or may have been removed from its cluster.
pub fn has_cluster(data_dir: &Path) -> bool {
    matches!(DataDir::open_empty(data_dir), Err(DataDirError::NotEmpty { .. }))
}

/// Opens or creates the server's data directory, depending on the mode.
pub(super) async fn open_data_dir(
    config: &ServerConfig,
    advertise: SocketAddr,
    sockets: Arc<[TcpListener]>,
) -> Result<(DataDir, ServerFile), StartError> {
    match &config.mode {
        Mode::Resume => {
            let (data_dir, record) = DataDir::open(&config.data_dir, &config.name)?;
            Ok((data_dir, ServerFile { rpc_advertise: advertise, ..record }))
        }
        Mode::Init { alloc_range, vip_range } => {
            let data_dir = DataDir::open_empty(&config.data_dir)?;
            let seal = new_seal_key(config)?;
            // Another key in the secret shows that a cluster exists already, so no second one is created.
            if let Some(secret) = &config.aws.seal_key
                && !store_seal_key(secret, &seal).await?
            {
                return Err(SealKeyError::Taken(secret.to_string()).into());
            }
            let record = create_cluster(config, &data_dir, advertise, seal, *alloc_range, *vip_range)?;
            Ok((data_dir, record))
        }
        Mode::Join { servers, token } => {
            let data_dir = DataDir::open_empty(&config.data_dir)?;
            // Test a write first, so that no join token is spent on a directory that cannot hold a server.
            let _probe = data_dir.probe()?;
            join(config, data_dir, servers, token, advertise).await
        }
        Mode::Form { expect, alloc_range, vip_range } => {
            // A removed server begins again with an empty directory. One that is still a member resumes.
            if DataDir::clear_if_removed(&config.data_dir)? {
                tracing::warn!("this server was removed from the cluster; rejoining as a new server");
            }
            match DataDir::open(&config.data_dir, &config.name) {
                Ok((data_dir, record)) => return Ok((data_dir, ServerFile { rpc_advertise: advertise, ..record })),
                Err(DataDirError::Empty { .. }) => {}
                Err(error) => return Err(error.into()),
            }

            // The directory is empty, so find the other servers, and create a cluster or join theirs.
            let data_dir = DataDir::open_empty(&config.data_dir)?;
            let _probe = data_dir.probe()?;
            let seal = new_seal_key(config)?;
            let claim = BootstrapClaim::new(config.aws.seal_key.as_ref(), &seal);
            match bootstrap::run(config, advertise, sockets, *expect, claim).await? {
                BootstrapOutcome::CreateCluster => {
                    let record = create_cluster(config, &data_dir, advertise, seal, *alloc_range, *vip_range)?;
                    Ok((data_dir, record))
                }
                BootstrapOutcome::Join { server, token } => join(config, data_dir, &[server], &token, advertise).await,
            }
        }
    }
}

/// Waits if the cluster removed this server while it ran. Otherwise a supervisor that starts it again, such as systemd,
/// would undo the removal.
pub(super) async fn wait_for_rejoin_delay(config: &ServerConfig) {
    let left = || DataDir::rejoin_delay(&config.data_dir, config.timing.stay_out);
    if !left().is_zero() {
        tracing::warn!(
            minutes = left().as_secs().div_ceil(60),
            "this server was removed from the cluster, and waits before it rejoins. To keep it out, stop it \
             permanently; to rejoin at once, empty its data directory"
        );
    }
    while !left().is_zero() {
        tokio::time::sleep(left().min(REJOIN_CHECK_INTERVAL)).await;
    }
}

async fn join(
    config: &ServerConfig,
    data_dir: DataDir,
    servers: &[SocketAddr],
    token: &str,
    advertise: SocketAddr,
) -> Result<(DataDir, ServerFile), StartError> {
    let admission = join_client::request_admission(config, servers, token, advertise).await?;
    // Unusable credentials must not be stored, because every later start would fail on them.
    parse_credentials(&admission.credentials)?;
    data_dir.initialize(&admission.record, &admission.credentials, None)?;
    Ok((data_dir, admission.record))
}

fn new_seal_key(config: &ServerConfig) -> Result<SealKey, pki::SealError> {
    config.seal_key.clone().map_or_else(SealKey::generate, Ok)
}

/// Creates the certificate authority and the first server's own certificate.
fn create_cluster(
    config: &ServerConfig,
    data_dir: &DataDir,
    rpc_advertise: SocketAddr,
    seal: SealKey,
    alloc_range: IpNet,
    vip_range: IpNet,
) -> Result<ServerFile, StartError> {
    warn_of_overlaps([alloc_range, vip_range]);

    let authority = CertificateAuthority::create()?;
    let key = KeyAndRequest::generate()?;
    let certificate_pem =
        authority.sign(&key.request_pem, Subject::Server(FIRST_SERVER), config.certificate_validity)?;

    // Raft does not run yet, so the CA and the ranges wait in a file until `Server::finish_bootstrap` commits them.
    let bootstrap_file = BootstrapFile {
        certificate_der: authority.certificate_der().to_vec(),
        sealed_key: seal.seal(authority.key_der())?,
        alloc_range: alloc_range.to_string(),
        vip_range: vip_range.to_string(),
    };
    let stored = StoredCredentials { ca_pem: authority.certificate_pem(), certificate_pem, key_pem: key.key_pem, seal };
    let cluster = hex::encode(authority.digest());
    let name = config.name.clone();
    let record = ServerFile { cluster, id: FIRST_SERVER.0, name, rpc_advertise, peers: Vec::new() };
    data_dir.initialize(&record, &stored, Some(&bootstrap_file))?;
    Ok(record)
}

/// Warns of this machine's networks that have addresses of the cluster's ranges, which cannot be changed later.
fn warn_of_overlaps(ranges: [IpNet; 2]) {
    for (interface, network) in own_networks() {
        for range in ranges.iter().filter(|range| overlap(range, &network)) {
            tracing::warn!(
                %range, interface, %network,
                "the cluster's address range overlaps a local network, which nodes may then not reach; unless \
                 that is intended, recreate the cluster with another `-alloc-range` or `-vip-range`"
            );
        }
    }
}

/// The machine's IPv4 networks by interface, except those that a node of some cluster has made.
fn own_networks() -> impl Iterator<Item = (String, IpNet)> {
    let is_overlay = |name: &str| name.split(':').any(|part| part.starts_with("mc"));
    let entries = getifaddrs().into_iter().flatten().filter(move |entry| !is_overlay(&entry.interface_name));
    entries.filter_map(|entry| {
        let address = entry.address?.as_sockaddr_in()?.ip();
        let mask = entry.netmask?.as_sockaddr_in()?.ip();
        let network = IpNet::with_netmask(IpAddr::V4(address), IpAddr::V4(mask)).ok()?;
        Some((entry.interface_name, network.trunc()))
    })
}

fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}

/// Loads the credentials from the data directory, and checks that they fit the server and the configuration.
pub(super) fn load_identity(
    config: &ServerConfig,
    data_dir: DataDir,
    server: ServerFile,
) -> Result<ServerIdentity, StartError> {
    let stored = data_dir.credentials()?;

    // The operator expects to restore snapshots that were sealed with the configured key.
    if config.seal_key.as_ref().is_some_and(|configured| configured.as_bytes() != stored.seal.as_bytes()) {
        return Err(StartError::SealKeyMismatch(config.data_dir.join("seal.key")));
    }

    // The certificate, the CA and the server's record are separate files, which must belong together.
    let credentials = parse_credentials(&stored)?;
    let (role, id) = credentials.identity()?;
    if role != Role::Server || id != server.id.to_string() {
        return Err(StartError::CertificateMismatch { role: role.as_str(), id, expected: server.id });
    }
    if !credentials.is_issued_by_trusted_ca() {
        return Err(StartError::UntrustedCertificate);
    }
    Ok(ServerIdentity { data_dir, server, credentials: LiveCredentials::new(credentials)?, seal: stored.seal })
}

fn parse_credentials(stored: &StoredCredentials) -> Result<Credentials, pki::CredentialsError> {
    let credentials = Credentials::from_pem(&stored.ca_pem, &stored.certificate_pem, &stored.key_pem)?;
    credentials.mtls()?;
    Ok(credentials)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_overlaps_a_range_that_it_is_in_or_contains() {
        let range: IpNet = "10.64.0.0/11".parse().unwrap();
        let overlaps = ["10.70.1.0/24", "10.0.0.0/8", "10.0.0.0/24"].map(|own| overlap(&range, &own.parse().unwrap()));
        assert_eq!(overlaps, [true, true, false]);
    }

    #[tokio::test]
    async fn a_renamed_server_fails_with_its_old_name() {
        let dir = tempfile::tempdir().unwrap();
        let alloc_range = "10.64.0.0/11".parse().unwrap();
        let vip_range = "10.43.0.0/16".parse().unwrap();
        for (name, mode) in [("s1", Mode::init()), ("s2", Mode::Form { expect: 3, alloc_range, vip_range })] {
            let opened =
                open_data_dir(&ServerConfig::new(dir.path(), name, mode), ([10, 0, 0, 1], 4647).into(), Arc::new([]))
                    .await;
            let refused = opened.err().map(|error| error.to_string()).unwrap_or_default();
            assert_eq!(refused.contains("belongs to server `s1`, not `s2`"), name == "s2", "{refused}");
        }
    }
}
