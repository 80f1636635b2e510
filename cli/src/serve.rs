//! `meshctl server` and `meshctl agent`: the long-running processes, and what both need.

mod agent_command;
mod agent_options;
mod server_command;

pub use agent_command::{AgentCommand, PIN_ROOT, agent};
pub use agent_options::{AgentOptions, address_of};
pub use server_command::{ServerCommand, server};

use crate::config::{Files, place};
use crate::log::{LEVEL, SetLevel};
use anyhow::{Context, Result, ensure};
use api::TlsFiles;
use server::RPC_PORT;
use settings::{ServerPlace, Settings};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, oneshot};

/// The address of the HTTP API. Without TLS it listens on loopback, whatever `bind_addr` says.
fn http_of(settings: &Settings) -> SocketAddr {
    let usual = match &settings.tls {
        Some(_) => settings.bind.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
        None => IpAddr::V4(Ipv4Addr::LOCALHOST),
    };
    SocketAddr::new(settings.addresses.http.unwrap_or(usual), settings.ports.http.unwrap_or(server::HTTP_PORT))
}

fn tls_of(settings: &Settings) -> Option<TlsFiles> {
    let tls = settings.tls.clone()?;
    Some(TlsFiles { certificate: tls.certificate, key: tls.key, authorities: tls.authorities })
}

/// How many connections one client may have; Nomad's 0 is no limit.
fn per_client_max(settings: &Settings) -> usize {
    match settings.limits.http_max_conns_per_client {
        None => api::CONNECTIONS_PER_CLIENT_MAX,
        Some(0) => usize::MAX,
        Some(most) => most as usize,
    }
}

/// The servers as `host:port`, or as a query to a cloud. Whoever dials them looks them up.
fn places(servers: &[ServerPlace]) -> Vec<String> {
    let written = |server: &ServerPlace| match server {
        ServerPlace::Peer(peer) => place(peer, RPC_PORT),
        ServerPlace::Cloud(query) => query.text().to_owned(),
    };
    servers.iter().map(written).collect()
}

/// Reads a secret, and refuses a file that other users can read.
fn read_secret(path: &Path, key: &str) -> Result<String> {
    use std::os::unix::fs::MetadataExt;
    let shown = path.display();
    let mode = std::fs::metadata(path).with_context(|| format!("{key}: cannot read {shown}"))?.mode();
    ensure!(mode & 0o077 == 0, "{key}: others may read {shown}; `chmod 600` it");
    let bytes = std::fs::read(path).with_context(|| format!("{key}: cannot read {shown}"))?;
    usertext::encoding::decode(&bytes).with_context(|| format!("{key}: failed to decode {shown}"))
}

pub fn hostname() -> Result<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname")
        .context("name: could not read the host name; give -name")?;
    Ok(name.trim().to_owned())
}

pub fn key_value(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned()));
    pair.ok_or_else(|| format!("`{text}` has no `=`; write KEY=VALUE"))
}

/// Reads the files again after each SIGHUP, and for each who asks. If they have errors, these are logged and nothing changes.
async fn reload(
    mut hangups: Signal,
    mut asked: mpsc::Receiver<oneshot::Sender<Result<(), String>>>,
    files: Files,
    set_level: SetLevel,
    take: impl Fn(&Settings) -> Result<()>,
) {
    loop {
        let answer = tokio::select! {
            Some(answer) = asked.recv() => Some(answer),
            Some(()) = hangups.recv() => None,
            else => return,
        };
        let taken = files.read().and_then(|settings| take(&settings).map(|()| settings));
        match &taken {
            Ok(settings) => set_level(settings.log_level.as_deref().unwrap_or(LEVEL)),
            Err(error) => tracing::error!("the configuration was not read anew: {error:#}"),
        }
        if let Some(answer) = answer {
            // Whoever asked may have gone.
            let _ = answer.send(taken.map(drop).map_err(|error| format!("{error:#}")));
        }
    }
}

/// The async runtime. Its tasks are many, small, and mostly wait: one thread per core, at most four.
pub fn runtime() -> Result<tokio::runtime::Runtime> {
    let threads = std::thread::available_parallelism().map_or(2, usize::from).min(4);
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(threads).enable_all().build().context("could not start the runtime")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::peer;
    use agent::AgentConfig;
    use agent::datadir::DataDir;
    use agent::enrol::enrol;
    use model::NodeId;
    use server::{Mode, Server, ServerConfig, TokenRequest};
    use std::time::{Duration, SystemTime};

    #[test]
    fn servers_are_named_on_the_command_line_as_in_a_file() {
        use clap::Parser;
        let given = [
            "meshctl",
            "agent",
            "run",
            "--uplink=lo",
            "--servers",
            "s1.example,10.0.0.2:1,fd00::1,provider=gce tag_value=a",
        ];
        let read = crate::Options::try_parse_from(given).expect("understood");
        let crate::Command::Agent(AgentCommand::Run(options)) = read.command else { panic!("another command") };
        let config = options.config(&Settings::default()).expect("a configuration");
        assert_eq!(config.servers, ["s1.example:4647", "10.0.0.2:1", "[fd00::1]:4647", "provider=gce tag_value=a"]);
        assert!(peer("http://s1").is_err());
    }

    #[tokio::test]
    async fn a_node_that_was_off_until_its_certificate_expired_returns_without_a_token() {
        let dir = tempfile::tempdir().expect("dir");
        let server = Server::start(ServerConfig {
            rpc_bind: (Ipv4Addr::LOCALHOST, 0).into(),
            http_bind: None,
            certificate_validity: Duration::from_secs(3),
            ..ServerConfig::new(dir.path().join("server"), "s1", Mode::init())
        });
        let server = server.await.expect("a server");
        let token = server.create_token(TokenRequest { role: model::Role::Agent, uses: 1, ttl: None });
        let config = AgentConfig {
            servers: vec![server.rpc_address().to_string()],
            token: Some(token.await.expect("a token")),
            ..AgentConfig::for_address(Ipv4Addr::LOCALHOST.into())
        };
        let (data, id) = (DataDir::open(&dir.path().join("agent")).expect("a directory"), NodeId::from_random(1));
        let joined = enrol(&config, &data, id).await.expect("it joins");
        let expires_at = identity::valid_until(&joined.certificate()).expect("a time");
        while SystemTime::now() <= expires_at {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert!(joined.channel(server.rpc_address()).is_err());
        let back = enrol(&AgentConfig { token: None, ..config }, &data, id).await.expect("it starts");
        assert!(back.channel(server.rpc_address()).is_ok());
        server.shutdown().await;
    }

    #[test]
    fn a_token_is_read_from_its_file_for_as_long_as_there_is_one() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().expect("dir");
        let file = dir.path().join("token");
        let client = settings::Client {
            network_interface: Some("lo".to_owned()),
            token_file: Some(file.clone()),
            ..settings::Client::default()
        };
        let settings = Settings { client: Some(client), ..Settings::default() };
        let token = || AgentOptions::default().config(&settings).map(|config| config.token);
        assert_eq!(token().expect("a configuration"), None);
        std::fs::write(&file, "mesh1.x\n").expect("writes");
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).expect("sets");
        assert!(token().expect_err("others may read it").to_string().starts_with("token_file: "));
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).expect("sets");
        assert_eq!(token().expect("a configuration").as_deref(), Some("mesh1.x\n"));
    }
}
