//! HTTPS in `meshctl dev`: the ingress's port for it, and a certificate for `localhost`.

use super::Options;
use super::hints::shell_word;
use agent::{IngressOptions, Secure};
use anyhow::{Context, Result, ensure};
use pki::external::leaf;
use std::fs::{self, DirBuilder};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::RangeInclusive;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{self, UnixDatagram};
use std::path::{Path, PathBuf};

/// Without `-ingress-tls`, the first of these that is free is used.
const DEFAULT_PORTS: RangeInclusive<u16> = 9443..=9543;

const NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

pub struct Https {
    address: SocketAddr,
    /// The certificate without its key, for clients.
    certificate: PathBuf,
    /// The ingress's directory of certificates.
    private: PathBuf,
    _claim: Option<UnixDatagram>,
}

impl Https {
    /// Chooses the port, and writes a new certificate into `directory`.
    pub fn set_up(options: &Options, directory: &Path) -> Result<Self> {
        let others = [options.http, options.rpc, options.consul, options.dns, options.ingress, options.ingress_admin];
        let (address, claim) = match options.ingress_tls {
            Some(address) => requested_address(address)?,
            None => default_address(&others)?,
        };
        let https = Self {
            address,
            certificate: directory.join("localhost.pem"),
            private: directory.join("private"),
            _claim: claim,
        };
        https
            .write_certificate(directory)
            .with_context(|| format!("failed to create a certificate in {}", directory.display()))?;
        Ok(https)
    }

    pub fn add_to(&self, ingress: &mut IngressOptions) {
        ingress.secure = Some(Secure { listen: self.address, certificates: Some(self.private.clone()) });
        // The ingress opens its ports at the first route. HTTP must work even if another program has this one by then.
        ingress.is_tls_port_optional = true;
        ingress.prefers_cluster_certificates = true;
    }

    /// A command that requests `/` and verifies the certificate.
    pub fn curl_command(&self) -> String {
        curl_command(self.address, &self.certificate)
    }

    fn write_certificate(&self, directory: &Path) -> Result<()> {
        let key = leaf::generate_key()?;
        let certificate = leaf::self_signed(NAMES.map(str::to_owned).into(), &key)?;
        fs::create_dir_all(directory)?;
        fs::write(&self.certificate, &certificate)?;
        DirBuilder::new().mode(0o700).create(&self.private)?;
        Ok(fs::write(self.private.join("localhost.pem"), certificate + &key)?)
    }
}

fn requested_address(address: SocketAddr) -> Result<(SocketAddr, Option<UnixDatagram>)> {
    ensure!(address.port() != 0, "ingress-tls: expected a port other than 0; leave the flag out to get a free one");
    TcpListener::bind(address).with_context(|| {
        format!(
            "ingress-tls: failed to bind {address}; choose another address, or leave the flag out to get a free one"
        )
    })?;
    Ok((address, claim(address)))
}

/// `others` are the addresses of the other flags, at which nothing listens yet.
fn default_address(others: &[SocketAddr]) -> Result<(SocketAddr, Option<UnixDatagram>)> {
    for port in DEFAULT_PORTS.filter(|port| others.iter().all(|other| other.port() != *port)) {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        if let Some(claim) = claim(address)
            && TcpListener::bind(address).is_ok()
        {
            return Ok((address, Some(claim)));
        }
    }
    let any = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|listener| listener.local_addr());
    Ok((any.context("ingress-tls: failed to find a free port; set one with -ingress-tls")?, None))
}

/// Keeps another `meshctl dev` from choosing an address at which this one's ingress does not listen yet. An abstract
/// socket belongs to the network namespace, and vanishes with its process.
fn claim(address: SocketAddr) -> Option<UnixDatagram> {
    let name = net::SocketAddr::from_abstract_name(format!("meshctl-dev-https-{address}")).ok()?;
    UnixDatagram::bind_addr(&name).ok()
}

/// The URL has a host name, because a request for an address gets an uploaded certificate once there is one.
fn curl_command(address: SocketAddr, certificate: &Path) -> String {
    let port = address.port();
    let resolve = match address {
        SocketAddr::V4(address) if address.ip() == &Ipv4Addr::LOCALHOST => String::new(),
        _ if address.ip().is_unspecified() => String::new(),
        _ => format!(" --connect-to ::{address}"),
    };
    format!("curl --cacert {}{resolve} https://localhost:{port}/", shell_word(&certificate.to_string_lossy()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_port_avoids_other_flags_other_clusters_and_other_programs() {
        let flag = SocketAddr::from((Ipv4Addr::LOCALHOST, *DEFAULT_PORTS.start()));
        let (first, claim) = default_address(&[flag]).unwrap();
        assert_ne!(first, flag);
        assert_ne!(default_address(&[flag]).unwrap().0, first);

        let _program = TcpListener::bind(first).unwrap();
        drop(claim);
        assert_ne!(default_address(&[flag]).unwrap().0, first);
        assert!(requested_address(first).unwrap_err().to_string().starts_with("ingress-tls: failed to bind"));
    }

    #[test]
    fn curl_is_told_where_localhost_is_if_it_would_not_find_it() {
        let command = |address: &str| curl_command(address.parse().unwrap(), Path::new("/d/localhost.pem"));
        assert_eq!(command("127.0.0.1:9443"), "curl --cacert /d/localhost.pem https://localhost:9443/");
        assert_eq!(
            command("127.0.0.2:1"),
            "curl --cacert /d/localhost.pem --connect-to ::127.0.0.2:1 https://localhost:1/"
        );
    }
}
