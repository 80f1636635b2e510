//! Certificates from Vault: copies of those in a folder of a `kv` engine, and new ones from a `pki` engine.
//!
//! The leader logs in with an identity that it signs itself, so no token is configured or stored.

use super::error::SourceError;
use super::issuance::{Issued, Issuer};
use super::store::{CERTIFICATES_MAX, Record, Source, Store, StoreError, Stored, items, problem_text};
use serde_json::Value;
use server_core::auth::workload_identity::WorkloadKeys;
use server_core::stats::duties::CertificateStats;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use vault::{VaultAuth, VaultClient, VaultConfig, VaultError};

/// The `sub` of the leader's identity. That of a task has five colons, so no job can get this one.
const SUBJECT: &str = "meshctl:certificates";
/// A refusal of a token that is younger than this is due to its policy, and no reason to log in again.
const FRESH_TOKEN: Duration = Duration::from_secs(2);

pub(super) struct VaultSession {
    config: VaultConfig,
    role: String,
    keys: Arc<WorkloadKeys>,
    login: tokio::sync::Mutex<Option<Login>>,
}

#[derive(Clone)]
struct Login {
    client: VaultClient,
    auth: VaultAuth,
    at: Instant,
}

#[derive(Clone, Copy)]
enum Operation<'a> {
    List,
    Read,
    Write(&'a BTreeMap<String, String>),
}

pub(super) struct PkiIssuer {
    pub path: String,
    pub session: VaultSession,
}

impl VaultSession {
    pub fn new(config: VaultConfig, role: String, keys: Arc<WorkloadKeys>) -> Self {
        Self { config, role, keys, login: tokio::sync::Mutex::default() }
    }

    /// `None` if nothing is at the path. The token is not renewed, but replaced when Vault refuses it.
    async fn request(&self, operation: Operation<'_>, path: &str) -> Result<Option<Value>, SourceError> {
        let login = self.login(None).await?;
        match login.request(operation, path).await {
            Err(error) if error.is_denied() && login.at.elapsed() > FRESH_TOKEN => {
                Ok(self.login(Some(&login.auth)).await?.request(operation, path).await?)
            }
            outcome => Ok(outcome?),
        }
    }

    async fn login(&self, refused: Option<&VaultAuth>) -> Result<Login, SourceError> {
        let mut cached = self.login.lock().await;
        if let Some(login) = cached.as_ref().filter(|login| Some(&login.auth) != refused) {
            return Ok(login.clone());
        }
        let identity = self.keys.sign_for_vault(SUBJECT).await.map_err(|error| SourceError::Identity(error.into()))?;
        let client = VaultClient::new(self.config.clone())?;
        let namespace = self.config.namespace.clone();
        let token = client.log_in(&identity, &self.role, &namespace).await?;
        Ok(cached.insert(Login { client, auth: VaultAuth { namespace, token }, at: Instant::now() }).clone())
    }
}

impl Login {
    async fn request(&self, operation: Operation<'_>, path: &str) -> Result<Option<Value>, VaultError> {
        match operation {
            Operation::List => self.client.list(&self.auth, path).await,
            Operation::Read => self.client.read(&self.auth, path).await,
            Operation::Write(data) => self.client.write(&self.auth, path, data).await,
        }
    }
}

impl Issuer for PkiIssuer {
    fn id(&self) -> &str {
        &self.path
    }

    async fn issue(&self, host: &str) -> Result<Issued, SourceError> {
        let response = self.session.request(Operation::Write(&items([("common_name", host)])), &self.path).await?;
        let data = &response.ok_or_else(|| SourceError::NoEndpoint(self.path.clone()))?["data"];
        let chain = data["ca_chain"].as_array().map_or(std::slice::from_ref(&data["issuing_ca"]), Vec::as_slice);
        let blocks: Vec<&str> = [&data["certificate"]].into_iter().chain(chain).filter_map(Value::as_str).collect();
        Ok(Issued { cert: blocks.join("\n"), key: text(&data["private_key"]) })
    }

    /// Vault issues a certificate in one request.
    async fn retain_orders(&self, _: &BTreeSet<String>) -> Result<(), StoreError> {
        Ok(())
    }
}

/// Keeps the store equal to the folder in Vault. While Vault cannot be read, the copies stay.
pub(super) async fn mirror(config: &config::VaultKv, session: &VaultSession, store: &Store, stats: &CertificateStats) {
    loop {
        let problem = copy_folder(&config.path, session, store, stats).await.err().map(|error| problem_text(&error));
        stats.failures.fetch_add(problem.is_some().into(), Ordering::Relaxed);
        if let Err(error) = store.set_problem(Source::VaultKv, problem).await {
            tracing::warn!(%error, "failed to store the state of Vault's certificates; will retry");
        }
        sleep(config.refresh).await;
    }
}

async fn copy_folder(
    folder: &str,
    session: &VaultSession,
    store: &Store,
    stats: &CertificateStats,
) -> Result<(), SourceError> {
    let listing = session.request(Operation::List, folder).await?.unwrap_or_default();
    let keys = listing["data"]["keys"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let names: Vec<&str> = keys.filter(|key| !key.is_empty() && !key.ends_with('/')).collect();
    if names.len() > CERTIFICATES_MAX {
        return Err(SourceError::TooManySecrets(names.len()));
    }
    let mut gone = store.records(&store.replica.snapshot(), Source::VaultKv);
    for name in names {
        let secret = match session.request(Operation::Read, &format!("{folder}/{name}")).await {
            // Version 2 of the engine also lists secrets that were deleted.
            Ok(None) => continue,
            Ok(Some(response)) => Ok(certificate_in(&response)),
            Err(SourceError::Vault(refusal)) if !refusal.is_transient() => Err(refusal.into()),
            Err(error) => return Err(error),
        };
        gone.remove(name);
        let Stored { index, value: old } = store.record(Source::VaultKv, name);
        let new = copied(old.clone(), secret);
        stats.failures.fetch_add(new.problem.is_some().into(), Ordering::Relaxed);
        if new != old {
            store.put_record(Source::VaultKv, &new, index).await?;
            stats.updates.fetch_add((new.cert != old.cert).into(), Ordering::Relaxed);
        }
    }
    for name in gone.keys() {
        store.delete_record(Source::VaultKv, name).await?;
    }
    Ok(())
}

/// An unusable secret does not replace the certificate that was copied before.
pub(super) fn copied(old: Record, secret: Result<Issued, SourceError>) -> Record {
    match secret.and_then(|secret| Ok((secret.leaf()?.expires_at(), secret))) {
        Ok((expires_at, Issued { cert, key })) => Record { cert, key, expires_at, problem: None, ..old },
        Err(error) => Record { problem: Some(problem_text(&error)), ..old },
    }
}

/// The fields are fabio's. Version 2 of the engine nests them.
pub(super) fn certificate_in(response: &Value) -> Issued {
    let data = &response["data"];
    let fields = if data["data"].is_object() && data["metadata"].is_object() { &data["data"] } else { data };
    Issued { cert: text(&fields["cert"]), key: text(&fields["key"]) }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
