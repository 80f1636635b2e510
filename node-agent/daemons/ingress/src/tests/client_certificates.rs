//! Client certificates, from the handshake to the header that the instance gets.

use super::harness::{Proxy, echo, instance};
use crate::options::{ClientCertificates, Options};
use crate::worker::Protocol;
use pki::Certificates;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FORGED: &str = "X-Forwarded-Client-Cert: forged\r\nX_Forwarded_Client_Cert: forged\r\n";

type Login = (PathBuf, PathBuf);

/// Writes a new CA to `NAME.pem`, and returns the files of a client certificate that it has issued.
fn issue(dir: &Path, name: &str) -> Login {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
    let mut client = CertificateParams::new(["device.example".to_owned()]).unwrap();
    client.distinguished_name.push(DnType::CommonName, "ann");
    let key = KeyPair::generate().unwrap();
    let files = (dir.join(format!("{name}.crt")), dir.join(format!("{name}.key")));
    fs::write(dir.join(format!("{name}.pem")), authority.pem()).unwrap();
    fs::write(&files.0, client.signed_by(&key, &authority).unwrap().pem()).unwrap();
    fs::write(&files.1, key.serialize_pem()).unwrap();
    files
}

fn options(dir: &Path, hosts: &[&str], is_required: bool) -> Options {
    let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
    let settings = ClientCertificates { authorities: dir.join("trusted.pem"), hosts, is_required };
    Options { client_certificates: Some(settings), ..Options::default() }
}

fn start(options: Options) -> Proxy {
    let dir = tempfile::tempdir().unwrap();
    let made = rcgen::generate_simple_self_signed(["*.example".to_owned()]).unwrap();
    fs::write(dir.path().join("a.pem"), made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
    let tls = Certificates::read(dir.path()).unwrap().server(&["http/1.1"]);
    let proxy = Proxy::with(options, Protocol::Tls(Some(Arc::new(tls))));
    proxy.route("/", &[instance(echo)]);
    proxy
}

/// The response, which is empty if the handshake has failed.
fn ask(proxy: &Proxy, server_name: &str, host: &str, login: Option<&Login>) -> String {
    let config = Arc::new(pki::external::insecure_client_config_with(login).unwrap());
    let client = rustls::ClientConnection::new(config, server_name.to_owned().try_into().unwrap()).unwrap();
    let mut stream = rustls::StreamOwned::new(client, TcpStream::connect(proxy.address).unwrap());
    let _ = stream.write_all(format!("GET / HTTP/1.1\r\nHost: {host}\r\n{FORGED}Connection: close\r\n\r\n").as_bytes());
    let mut response = String::new();
    let _ = stream.read_to_string(&mut response);
    assert!(!response.contains("forged"), "{response}");
    response
}

#[test]
fn only_a_certificate_of_the_ca_is_admitted_and_named_to_the_instance() {
    let dir = tempfile::tempdir().unwrap();
    let [trusted, foreign] = ["trusted", "foreign"].map(|name| issue(dir.path(), name));
    let proxy = start(options(dir.path(), &[], true));
    let response = ask(&proxy, "a.example", "a.example", Some(&trusted));
    assert!(response.contains("x-forwarded-client-cert: hash="), "{response}");
    assert!(response.contains(";subject=\"cn=ann\";dns=device.example\r\n"), "{response}");
    assert_eq!([None, Some(&foreign)].map(|login| ask(&proxy, "a.example", "a.example", login)), ["", ""]);

    let proxy = start(options(dir.path(), &[], false));
    let response = ask(&proxy, "a.example", "a.example", None);
    assert!(response.starts_with("HTTP/1.1 200") && !response.contains("client-cert"), "{response}");
    assert_eq!(ask(&proxy, "a.example", "a.example", Some(&foreign)), "");
}

#[test]
fn a_protected_host_is_not_reached_by_another_name_or_port() {
    let dir = tempfile::tempdir().unwrap();
    let trusted = issue(dir.path(), "trusted");
    let options = options(dir.path(), &["admin.example", "*.api.example"], true);
    let proxy = start(options.clone());
    for (server_name, host, login, status, is_named) in [
        ("www.example", "www.example", None, "200", false),
        ("www.example", "Admin.example.:443", None, "421", false),
        ("www.example", "a.b.api.example", Some(&trusted), "421", false),
        ("admin.example", "admin.example", Some(&trusted), "200", true),
        ("admin.example", "www.example", Some(&trusted), "200", false),
    ] {
        let response = ask(&proxy, server_name, host, login);
        assert_eq!((&response[9..12], response.contains("client-cert")), (status, is_named), "{server_name} {host}");
    }
    assert_eq!(ask(&proxy, "admin.example", "admin.example", None), "");

    let plain = Proxy::start(options);
    plain.route("/", &[instance(echo)]);
    let get =
        |host: &str| plain.ask(&format!("GET / HTTP/1.1\r\nHost: {host}\r\nX-Forwarded-Proto: https\r\n{FORGED}\r\n"));
    assert_eq!(get("admin.example").0, 403);
    assert!(get("www.example").0 == 200 && !get("www.example").1.contains("forged"));
}

#[test]
fn a_changed_ca_takes_effect_and_an_invalid_one_does_not() {
    let dir = tempfile::tempdir().unwrap();
    let first = issue(dir.path(), "trusted");
    let second = issue(dir.path(), "next");
    let proxy = start(options(dir.path(), &[], true));
    let admitted = || [&first, &second].map(|login| !ask(&proxy, "a.example", "a.example", Some(login)).is_empty());
    fs::write(dir.path().join("trusted.pem"), "half a file").unwrap();
    proxy.filters.reload();
    assert_eq!(admitted(), [true, false]);
    fs::rename(dir.path().join("next.pem"), dir.path().join("trusted.pem")).unwrap();
    proxy.filters.reload();
    assert_eq!(admitted(), [false, true]);
}
