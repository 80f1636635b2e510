//! The baseline for encrypted traffic: two HAProxies in TCP mode with one thread each, and mutual TLS 1.3 between them.

use anyhow::Result;
use netns::{Lab, Machine, Process};
use std::net::{IpAddr, SocketAddr};

pub struct Pair<'a> {
    pub client: &'a Machine,
    pub server: &'a Machine,
    /// Where the client's machine reaches the server's.
    pub server_address: IpAddr,
    /// Both listen on this port.
    pub port: u16,
    pub buffer_bytes: usize,
}

impl Pair<'_> {
    /// Connections to the port of the client's machine then lead to `target`, as the server's machine reaches it.
    pub fn start(&self, lab: &Lab, target: SocketAddr) -> Result<[Process; 2]> {
        let Pair { client, server, server_address, port, buffer_bytes } = *self;
        let tls = mutual_tls(lab, &port.to_string())?;
        let outbound = format!("listen web\n  bind 0.0.0.0:{port}\n  server a {server_address}:{port} {tls}\n");
        let inbound = format!("listen web\n  bind 0.0.0.0:{port} {tls}\n  server a {target}\n");
        Ok([
            start(lab, client, &format!("outbound-{port}"), buffer_bytes, &outbound)?,
            start(lab, server, &format!("inbound-{port}"), buffer_bytes, &inbound)?,
        ])
    }
}

/// Creates a certificate, and returns the options with which a `bind` and a `server` both show and require it.
pub fn mutual_tls(lab: &Lab, name: &str) -> Result<String> {
    let pem = lab.dir().join(format!("sidecar-{name}.pem")).display().to_string();
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    netns::sh(&format!("openssl req -x509 {key} -subj /CN=sidecar -keyout {pem} -out {pem}.crt"))?;
    std::fs::write(&pem, [std::fs::read(format!("{pem}.crt"))?, std::fs::read(&pem)?].concat())?;
    Ok(format!(
        "ssl crt {pem} ca-file {pem}.crt verify required ssl-min-ver TLSv1.3 ciphersuites TLS_AES_128_GCM_SHA256"
    ))
}

/// Starts HAProxy with one thread. `sections` continues its `defaults`.
pub fn start(lab: &Lab, machine: &Machine, name: &str, buffer_bytes: usize, sections: &str) -> Result<Process> {
    let config = format!(
        "global\n  nbthread 1\n  maxconn 4096\n  tune.bufsize {buffer_bytes}\ndefaults\n  mode tcp\n  \
         timeout connect 2s\n  timeout client 30s\n  timeout server 30s\n{sections}"
    );
    let name = format!("haproxy-{name}");
    let file = lab.dir().join(format!("{name}.cfg"));
    std::fs::write(&file, config)?;
    lab.spawn(machine, &name, &["haproxy", "-db", "-f", &file.to_string_lossy()])
}
