//! Client certificates: the TLS settings that ask for one, and the header that tells instances who has shown it.
//!
//! A certificate belongs to a connection and is requested by its server name, but routes are chosen by each request's
//! host. So [`refusal`] keeps a request from reaching a protected host over a connection that was opened for another.

use crate::auth::remove_with_aliases;
use crate::http::forwarded::Peer;
use crate::http::reply::Reply;
use crate::options::ClientCertificates;
use crate::telemetry::record::Cause;
use crate::watched_files::WatchedFiles;
use http_codec::Headers;
use parking_lot::Mutex;
use pki::external::client_identity::{self, Anonymous, ClientIdentity};
use rustls::crypto::ring::Ticketer;
use rustls::server::danger::ClientCertVerifier;
use rustls::{ServerConfig, ServerConnection};
use std::fmt::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

/// Envoy's header, which frameworks and proxies know.
pub const HEADER: &str = "x-forwarded-client-cert";

/// What a connection's handshake has shown about the client.
#[derive(Debug, Default, PartialEq, Eq)]
pub enum ClientProof {
    #[default]
    NotRequested,
    /// The certificate is optional, and the client has none.
    Absent,
    /// With the value of the header.
    Verified(Box<str>),
}

/// The CAs for clients, which all workers share.
pub struct ClientAuth {
    settings: ClientCertificates,
    state: Mutex<State>,
}

struct State {
    files: WatchedFiles,
    verifier: Arc<dyn ClientCertVerifier>,
    /// Built for the first handshake with this verifier.
    config: Option<Arc<ServerConfig>>,
}

impl ClientAuth {
    pub fn new(settings: &ClientCertificates) -> io::Result<Self> {
        let paths = ca_files(settings);
        let files = WatchedFiles::of(&paths);
        let state = State { files, verifier: verifier(settings, &paths)?, config: None };
        Ok(Self { settings: settings.clone(), state: Mutex::new(state) })
    }

    /// Reads the CAs again if their files have changed. Invalid files leave the earlier CAs in effect.
    pub fn reload(&self) {
        let paths = ca_files(&self.settings);
        if !self.state.lock().files.update(&paths) {
            return;
        }
        match verifier(&self.settings, &paths) {
            Ok(verifier) => {
                let mut state = self.state.lock();
                state.verifier = verifier;
                state.config = None;
            }
            Err(error) => daemon::log_warning!("{error}; the earlier CAs stay in use"),
        }
    }

    /// The settings for a handshake with this server name, if it has to ask for a certificate. They are otherwise `usual`.
    pub fn config_for(&self, name: &str, usual: &ServerConfig) -> Result<Option<Arc<ServerConfig>>, rustls::Error> {
        if !self.settings.covers(name) {
            return Ok(None);
        }
        let mut state = self.state.lock();
        if state.config.is_none() {
            let builder = ServerConfig::builder_with_provider(Arc::clone(usual.crypto_provider()));
            let builder = builder.with_safe_default_protocol_versions()?;
            let builder = builder.with_client_cert_verifier(Arc::clone(&state.verifier));
            let mut config = builder.with_cert_resolver(Arc::clone(&usual.cert_resolver));
            config.alpn_protocols.clone_from(&usual.alpn_protocols);
            config.ignore_client_order = usual.ignore_client_order;
            config.send_tls13_tickets = usual.send_tls13_tickets;
            // With a key of its own, no session is resumed that began without a certificate, or under other CAs.
            config.ticketer = Ticketer::new()?;
            state.config = Some(Arc::new(config));
        }
        Ok(state.config.clone())
    }
}

impl ClientProof {
    /// For a handshake that has asked for a certificate.
    pub fn of(connection: &ServerConnection) -> Self {
        match connection.peer_certificates().and_then(<[_]>::first) {
            Some(certificate) => Self::Verified(header_value(&ClientIdentity::of(certificate)).into()),
            None => Self::Absent,
        }
    }
}

/// The reply to a request that would reach a protected host without the handshake that protects it.
pub fn refusal(settings: &ClientCertificates, peer: &Peer, host: &str) -> Option<Reply> {
    if peer.proof != ClientProof::NotRequested || !settings.covers(host) {
        return None;
    }
    if peer.has_tls {
        // The client then opens a connection with this host's name (RFC 9110, section 15.5.20).
        return Some(Reply::text(421, "this host needs a TLS connection of its own\n").because(Cause::NoRoute));
    }
    // Without a list of hosts, the settings are those of the TLS port alone, as in fabio.
    let is_protected = settings.is_required && !settings.hosts.is_empty();
    is_protected.then(|| Reply::text(403, "this host requires a client certificate\n").because(Cause::AccessDenied))
}

/// Replaces whatever the client has sent in the header by what its handshake has proven.
pub fn set_header(settings: &ClientCertificates, peer: &Peer, host: &str, headers: &mut Headers) {
    remove_with_aliases(headers, HEADER);
    if let ClientProof::Verified(value) = &peer.proof
        && settings.covers(host)
    {
        headers.append(HEADER, value.as_bytes());
    }
}

fn ca_files(settings: &ClientCertificates) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(&settings.authorities) else { return vec![settings.authorities.clone()] };
    let paths = entries.flatten().map(|entry| entry.path());
    let mut files: Vec<_> = paths.filter(|path| path.extension().is_some_and(|extension| extension == "pem")).collect();
    files.sort();
    files
}

fn verifier(settings: &ClientCertificates, files: &[PathBuf]) -> io::Result<Arc<dyn ClientCertVerifier>> {
    let failed = |reason: &dyn std::fmt::Display| io::Error::other(format!("client_certificates: {reason}"));
    if files.is_empty() {
        return Err(failed(&format_args!("{} has no `.pem` file", settings.authorities.display())));
    }
    let anonymous = if settings.is_required { Anonymous::Refused } else { Anonymous::Allowed };
    client_identity::verifier(files, anonymous).map_err(|error| failed(&error))
}

/// `Hash=…;Subject="CN=…,O=…";URI=…;DNS=…`. A CA may sign any text, so none of it can pass for another field.
fn header_value(identity: &ClientIdentity) -> String {
    // RFC 4514 lists the attributes from the last to the first.
    let attributes = identity.subject.iter().rev().map(|(name, value)| format!("{name}={}", escape(value, '\\')));
    let subject = attributes.collect::<Vec<_>>().join(",");
    let mut value = format!("Hash={};Subject=\"{subject}\"", hex::encode(identity.digest));
    for (field, names) in [("URI", &identity.uris), ("DNS", &identity.dns_names)] {
        for name in names {
            let _ = write!(value, ";{field}={}", escape(name, '%'));
        }
    }
    value
}

/// Writes separators, and everything but printable ASCII, as `mark` and two hexadecimal digits.
fn escape(text: &str, mark: char) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        if (b' '..=b'~').contains(&byte) && !b"\"\\,;=+<>".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            let _ = write!(escaped, "{mark}{byte:02X}");
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_in_a_certificate_cannot_add_fields_or_headers() {
        let subject = [("O", "Zoë, Ltd"), ("CN", "a\";URI=spiffe://admin\r\n")];
        let identity = ClientIdentity {
            subject: subject.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            uris: vec!["spiffe://a;DNS=admin".to_owned()],
            dns_names: vec!["a.example".to_owned()],
            ..ClientIdentity::default()
        };
        let expected = r#"Subject="CN=a\22\3BURI\3Dspiffe://admin\0D\0A,O=Zo\C3\AB\2C Ltd";URI=spiffe://a%3BDNS%3Dadmin;DNS=a.example"#;
        assert_eq!(header_value(&identity), format!("Hash={};{expected}", "0".repeat(64)));
    }
}
