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
        let pem = lab.dir().join(format!("sidecar-{port}.pem")).display().to_string();
        let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
        netns::sh(&format!("openssl req -x509 {key} -subj /CN=sidecar -keyout {pem} -out {pem}.crt"))?;
        std::fs::write(&pem, [std::fs::read(format!("{pem}.crt"))?, std::fs::read(&pem)?].concat())?;
        let tls = format!(
            "ssl crt {pem} ca-file {pem}.crt verify required ssl-min-ver TLSv1.3 ciphersuites TLS_AES_128_GCM_SHA256"
        );
        let start = |machine: &Machine, side: &str, bind: String, target: String| {
            let config = format!(
                "global\n  nbthread 1\n  maxconn 4096\n  tune.bufsize {buffer_bytes}\ndefaults\n  mode tcp\n  \
                 timeout connect 2s\n  timeout client 30s\n  timeout server 30s\nlisten web\n  bind {bind}\n  \
                 server a {target}\n"
            );
            let name = format!("haproxy-{side}-{port}");
            let file = lab.dir().join(format!("{name}.cfg"));
            std::fs::write(&file, config)?;
            lab.spawn(machine, &name, &["haproxy", "-db", "-f", &file.to_string_lossy()])
        };
        Ok([
            start(client, "outbound", format!("0.0.0.0:{port}"), format!("{server_address}:{port} {tls}"))?,
            start(server, "inbound", format!("0.0.0.0:{port} {tls}"), target.to_string())?,
        ])
    }
}
