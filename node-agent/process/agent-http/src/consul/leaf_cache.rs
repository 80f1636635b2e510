//! `/v1/agent/connect/ca/leaf`: certificates for programs that speak the mesh's TLS themselves.
//!
//! The agent makes the key and has a server sign it with the caller's token, so the key never leaves the node. Each
//! token has certificates of its own: while no server answers, a caller gets only what a server has granted it before.

use super::local_catalog::send_to_servers;
use super::services::wait;
use crate::ApiState;
use crate::params::{HttpResult, QueryParams, json};
use axum::extract::{Path, Request, State};
use axum::http::{Method, StatusCode};
use consul_api::{LeafCertificate, LeafRequest, SignedLeaf, colon_hex};
use http_util::HttpError;
use parking_lot::Mutex;
use pki::{CertificateDetails, Credentials, KeyAndRequest};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep_until, timeout};

const ENTRIES_MAX: usize = 4096;
const SERVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a blocking query looks whether its certificate is to be replaced.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The service as the caller names it, and the digest of the caller's token.
type Key = (String, [u8; 32]);

#[derive(Default)]
pub struct LeafCache(Mutex<HashMap<Key, Arc<Leaf>>>);

struct Leaf {
    reply: LeafCertificate,
    renew_at: SystemTime,
    expires_at: SystemTime,
    /// The CAs that the node trusted when it was signed.
    authorities: String,
}

pub(crate) async fn read(
    State(agent): State<ApiState>,
    Path(service): Path<String>,
    params: QueryParams,
    request: Request,
) -> HttpResult {
    let is_set = |name: &&str| params.get(name).is_some_and(|value| value != "default");
    if let Some(name) = ["ns", "partition"].into_iter().find(is_set) {
        let message = format!("the parameter `{name}` is not supported; name the service NAME@NAMESPACE");
        return Err(HttpError::not_implemented(message));
    }
    let known = params.number("index")?;
    let deadline = Instant::now() + wait(&params)?;
    let secret = http_util::take_token(&mut request.into_parts().0);
    let current = || current(&agent, &service, secret.as_deref());
    let mut leaf = current().await?;
    while known == Some(leaf.reply.modify_index) && Instant::now() < deadline {
        sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
        if leaf.is_due(SystemTime::now(), &agent.servers.ca_pem()) || Instant::now() >= deadline {
            leaf = current().await?;
        }
    }
    let mut response = json(&leaf.reply)?;
    response.headers_mut().insert("x-consul-index", leaf.reply.modify_index.into());
    Ok(response)
}

/// The caller's certificate, which is replaced if it is due. A server checks the caller's permission each time.
async fn current(agent: &ApiState, service: &str, secret: Option<&str>) -> Result<Arc<Leaf>, HttpError> {
    let cache = &agent.leaves;
    let authorities = agent.servers.ca_pem();
    let key = (service.to_owned(), pki::sha256(secret.unwrap_or_default().as_bytes()));
    let cached = cache.get(&key, SystemTime::now());
    let outcome = match cached.clone().filter(|leaf| !leaf.is_due(SystemTime::now(), &authorities)) {
        Some(leaf) => ask_servers(agent, service, secret, None).await.map(|_| leaf),
        None => issue(agent, service, secret, authorities).await.map(|leaf| cache.insert(key.clone(), leaf)),
    };
    match outcome {
        Err(error) if error.status().is_server_error() => cached.ok_or(error),
        Err(error) => {
            cache.0.lock().remove(&key);
            Err(error)
        }
        granted => granted,
    }
}

async fn issue(agent: &ApiState, service: &str, secret: Option<&str>, authorities: String) -> Result<Leaf, HttpError> {
    let key = KeyAndRequest::generate().map_err(internal)?;
    let signed = ask_servers(agent, service, secret, Some(key.request_pem)).await?;
    Leaf::new(signed.cert_pem, key.key_pem, authorities)
}

async fn ask_servers(
    agent: &ApiState,
    service: &str,
    secret: Option<&str>,
    csr: Option<String>,
) -> Result<SignedLeaf, HttpError> {
    let escaped: String = service.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let path = format!("/v1/mesh/leaf/{escaped}");
    let body = serde_json::json!(LeafRequest { csr }).to_string();
    let reply = timeout(SERVER_TIMEOUT, send_to_servers(agent, Method::PUT, secret, &path, body.into())).await;
    let reply = reply.ok().flatten().ok_or_else(|| internal("no server can be reached; try again"))?;
    match reply.status {
        StatusCode::OK => reply.json().ok_or_else(|| internal("invalid reply from a server")),
        StatusCode::NOT_FOUND => {
            Err(HttpError::not_implemented("the servers issue no leaf certificates; upgrade them"))
        }
        status => {
            Err(HttpError::new(super::retryable_status(status), String::from_utf8_lossy(&reply.body).into_owned()))
        }
    }
}

fn internal(reason: impl std::fmt::Display) -> HttpError {
    HttpError::internal(format!("failed to issue a leaf certificate: {reason}"))
}

impl LeafCache {
    fn get(&self, key: &Key, now: SystemTime) -> Option<Arc<Leaf>> {
        self.0.lock().get(key).filter(|leaf| leaf.expires_at > now).cloned()
    }

    /// Its index is the time in seconds, so that it also grows across restarts of the agent.
    fn insert(&self, key: Key, mut leaf: Leaf) -> Arc<Leaf> {
        let mut leaves = self.0.lock();
        let now = SystemTime::now();
        let seconds = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let index = seconds.max(leaves.get(&key).map_or(0, |previous| previous.reply.modify_index + 1));
        (leaf.reply.create_index, leaf.reply.modify_index) = (index, index);
        leaves.retain(|_, leaf| leaf.expires_at > now);
        if leaves.len() >= ENTRIES_MAX {
            let oldest = leaves.iter().min_by_key(|(_, leaf)| leaf.expires_at).map(|(key, _)| key.clone());
            oldest.iter().for_each(|key| drop(leaves.remove(key)));
        }
        let leaf = Arc::new(leaf);
        leaves.insert(key, Arc::clone(&leaf));
        leaf
    }
}

impl Leaf {
    fn new(cert_pem: String, private_key_pem: String, authorities: String) -> Result<Self, HttpError> {
        let der = Credentials::from_pem(&authorities, &cert_pem, &private_key_pem).map_err(internal)?.leaf;
        let identity = pki::service_of(&der).map_err(internal)?;
        let details = CertificateDetails::of(&der).map_err(internal)?;
        let rfc3339 = |at: SystemTime| {
            let seconds = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
            nomad_api::rfc3339(model::Timestamp::from_secs(seconds)).unwrap_or_default()
        };
        let reply = LeafCertificate {
            serial_number: colon_hex(&details.serial_number),
            cert_pem,
            private_key_pem,
            service_uri: identity.uri(),
            service: identity.service,
            valid_after: rfc3339(details.not_before),
            valid_before: rfc3339(details.not_after),
            ..LeafCertificate::default()
        };
        let renew_at = pki::renew_at(&der, f64::from(pki::sha256(&der)[0]) / 256.0).map_err(internal)?;
        Ok(Self { reply, renew_at, expires_at: details.not_after, authorities })
    }

    /// After about half of its lifetime, and at each step of a CA rotation.
    fn is_due(&self, now: SystemTime, authorities: &str) -> bool {
        self.renew_at <= now || self.authorities != authorities
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::ServiceIdentity;
    use pki::CertificateAuthority;

    const HOUR: Duration = Duration::from_secs(3600);

    fn leaf(authority: &CertificateAuthority) -> Leaf {
        let service = ServiceIdentity::parse("spiffe://a.mesh/ns/blue/dc/dc1/svc/web").unwrap();
        let key = KeyAndRequest::generate().unwrap();
        let pem = authority.sign_service(&key.request_pem, &service, 10 * HOUR).unwrap();
        Leaf::new(pem, key.key_pem, authority.certificate_pem()).unwrap()
    }

    #[test]
    fn a_leaf_is_due_after_half_its_life_or_when_the_ca_changes() {
        let authority = CertificateAuthority::create().unwrap();
        let now = SystemTime::now();
        let leaf = leaf(&authority);
        let trusted = authority.certificate_pem();
        assert_eq!([4, 7].map(|hours| leaf.is_due(now + hours * HOUR, &trusted)), [false, true]);
        assert!(leaf.is_due(now, &(authority.successor().unwrap().certificate_pem() + &trusted)));
        assert_eq!((&*leaf.reply.service, &*leaf.reply.service_uri), ("web", "spiffe://a.mesh/ns/blue/dc/dc1/svc/web"));
    }

    #[test]
    fn a_leaf_is_kept_for_its_token_until_it_expires_and_its_successor_has_a_higher_index() {
        let authority = CertificateAuthority::create().unwrap();
        let cache = LeafCache::default();
        let now = SystemTime::now();
        let key = |token: u8| ("web".to_owned(), [token; 32]);
        let [first, second] = [(); 2].map(|()| cache.insert(key(1), leaf(&authority)));
        assert!(second.reply.modify_index > first.reply.modify_index);
        assert!(cache.get(&key(1), now + 9 * HOUR).is_some_and(|found| Arc::ptr_eq(&found, &second)));
        assert!(cache.get(&key(1), now + 11 * HOUR).is_none() && cache.get(&key(2), now).is_none());
    }
}
