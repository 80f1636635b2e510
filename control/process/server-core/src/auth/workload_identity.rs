//! Workload identities: signs the tokens by which tasks prove to others who they are, and keeps the keys.
//!
//! The first key is generated on the first request for a token or for the public keys. A replaced key stays valid until
//! all allocations from before its replacement have ended, because their tokens may not expire.

use super::node_scope::{job_of, live_alloc};
use crate::clock;
use crate::raft::{ProposeError, ReadUnavailable, Replica};
use crate::util::ErrorChain;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use catalog::Catalog;
use cluster_state::{Command, SigningKey, SigningKeyChange};
use futures::future::BoxFuture;
use http_util::HttpError;
use model::{AccessorId, Allocation, Index, Node, Task, Timestamp, WorkloadIdentity};
use ordered::CollectMap;
use pki::{SealKey, Signer};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;
use wire::pb;

/// The context to which the keys' private parts are bound.
const PURPOSE: &[u8] = b"meshctl workload key 1";
/// The lifetime of a server's own identity, which it uses at once.
const OWN_TTL: Duration = Duration::from_secs(300);

/// How the servers make workload identities, apart from what jobs say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityConfig {
    /// The URL under which others reach `/.well-known/openid-configuration`, as tokens name it.
    pub issuer: Option<String>,
    /// Of the identity for Vault, for tasks that do not describe it themselves.
    pub vault_audience: Vec<String>,
    pub vault_ttl: Duration,
    /// Added to that identity; `${job.id}` and the like are filled in.
    pub vault_claims: BTreeMap<String, String>,
}

impl Default for IdentityConfig {
    fn default() -> Self {
        Self {
            issuer: None,
            vault_audience: vec!["vault.io".to_owned()],
            vault_ttl: Duration::from_secs(3600),
            vault_claims: BTreeMap::new(),
        }
    }
}

/// The keys that sign workload identities.
pub struct WorkloadKeys {
    replica: Arc<Replica>,
    seal: SealKey,
    config: IdentityConfig,
    /// The most recently used key. Locked while the first one is generated.
    signer: tokio::sync::Mutex<Option<Arc<Signer>>>,
}

#[derive(Debug, thiserror::Error)]
pub enum SigningKeyError {
    #[error("the new signing key has not been replicated to this server yet; try again")]
    NotReplicated,
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Read(#[from] ReadUnavailable),
    #[error(transparent)]
    Seal(#[from] pki::SealError),
    #[error(transparent)]
    Signer(#[from] pki::SignerError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl From<SigningKeyError> for HttpError {
    fn from(error: SigningKeyError) -> Self {
        match error {
            SigningKeyError::Propose(error) => error.into(),
            error => Self::internal(ErrorChain(&error).to_string()),
        }
    }
}

impl WorkloadKeys {
    pub fn new(replica: Arc<Replica>, seal: SealKey, config: IdentityConfig) -> Self {
        Self { replica, seal, config, signer: tokio::sync::Mutex::default() }
    }

    /// Signs a token for a task of the calling node.
    pub async fn issue(
        &self,
        node_id: model::NodeId,
        request: pb::IdentifyRequest,
    ) -> Result<pb::IdentifyReply, Status> {
        self.replica.read_barrier().await?;
        let signer = self.signer().await.map_err(|error| Status::unavailable(ErrorChain(&error).to_string()))?;

        // Find the task and the identity that it asks for. A native service's identity takes precedence.
        let catalog = self.replica.snapshot();
        let alloc = live_alloc(&catalog, node_id, &request.alloc_id)?;
        let group = alloc.task_group();
        let Some(task) = group.and_then(|group| group.tasks.iter().find(|task| task.name == request.task)) else {
            return Err(Status::not_found(format!("allocation {} has no task `{}`", alloc.id, request.task)));
        };
        let known = match group.and_then(|group| group.native_identity(task)) {
            Some(native) if native.name == request.identity => Some((native, BTreeMap::new())),
            _ => identity_of(task, &request.identity, &self.config),
        };
        let Some((identity, extra)) = known else {
            return Err(Status::not_found(format!(
                "task `{}` has no identity `{}`; add an `identity` block",
                task.name, request.identity
            )));
        };

        let bearer =
            Bearer { alloc, task, node: catalog.nodes().get(node_id).map(AsRef::as_ref), config: &self.config };
        let claims = bearer.claims(&identity, &extra, clock::now(), &AccessorId::from_random(clock::random_bits()));
        let token = signer.sign(&claims.to_string()).map_err(|error| Status::internal(error.to_string()))?;
        Ok(pb::IdentifyReply { token })
    }

    /// Signs a short-lived token with which this server itself logs in to Vault.
    pub async fn sign_for_vault(&self, subject: &str) -> Result<String, SigningKeyError> {
        let signer = self.signer().await?;
        let now = clock::now().since(Timestamp::NEVER).as_secs();
        let audience = &self.config.vault_audience;
        let mut claims =
            json!({ "sub": subject, "aud": audience, "iat": now, "nbf": now, "exp": now + OWN_TTL.as_secs() });
        if let Some(issuer) = &self.config.issuer {
            claims["iss"] = json!(issuer);
        }
        Ok(signer.sign(&claims.to_string())?)
    }

    /// Replaces the key that signs.
    pub async fn rotate(&self) -> Result<(), SigningKeyError> {
        self.replica.read_barrier().await?;
        self.add_key(self.newest_key()).await
    }

    /// The public keys. There is always one, so that Vault can be configured before the first job.
    pub async fn published(&self) -> Result<Catalog, SigningKeyError> {
        if self.replica.snapshot().cluster().signing_keys().is_empty() {
            self.signer().await?;
        }
        Ok(self.replica.snapshot())
    }

    /// The newest key, which is made if there is none.
    async fn signer(&self) -> Result<Arc<Signer>, SigningKeyError> {
        let mut cached = self.signer.lock().await;
        // A key from the snapshot of another cluster may be sealed with a key that this one does not have.
        let is_usable = |key: &SigningKey| {
            cached.as_ref().is_some_and(|known| known.id() == key.id)
                || self.seal.open_as(PURPOSE, &key.sealed_key).is_ok()
        };
        if !self.replica.snapshot().cluster().signing_keys().first().is_some_and(is_usable) {
            self.add_key(self.newest_key()).await?;
        }
        let catalog = self.replica.snapshot();
        let newest = catalog.cluster().signing_keys().first().ok_or(SigningKeyError::NotReplicated)?;
        if let Some(known) = cached.as_ref().filter(|known| known.id() == newest.id) {
            return Ok(Arc::clone(known));
        }
        let signer = Signer::load(&self.seal.open_as(PURPOSE, &newest.sealed_key)?)?;
        Ok(Arc::clone(cached.insert(Arc::new(signer))))
    }

    /// Adds a key that signs from now on.
    fn add_key(&self, replaced: Option<String>) -> BoxFuture<'_, Result<(), SigningKeyError>> {
        Box::pin(async move {
            let (signer, key_der) = tokio::task::spawn_blocking(Signer::create).await??;
            let key = SigningKey {
                id: signer.id().to_owned(),
                modulus: signer.modulus(),
                sealed_key: self.seal.seal_as(PURPOSE, &key_der)?,
                created_at: Timestamp::NEVER,
                created_at_index: Index::default(),
            };
            let change = SigningKeyChange::Add { key, replaced: replaced.clone() };
            match self.replica.propose(Command::ChangeSigningKeys(change)).await {
                Err(ProposeError::Refused(refusal)) => {
                    self.replica.read_barrier().await?;
                    // Another server may have been faster.
                    if self.newest_key() == replaced { Err(ProposeError::Refused(refusal).into()) } else { Ok(()) }
                }
                outcome => Ok(outcome.map(drop)?),
            }
        })
    }

    fn newest_key(&self) -> Option<String> {
        self.replica.snapshot().cluster().signing_keys().first().map(|key| key.id.clone())
    }
}

/// The identity with this name and the claims that the configuration adds to it.
fn identity_of(
    task: &Task,
    name: &str,
    config: &IdentityConfig,
) -> Option<(WorkloadIdentity, BTreeMap<String, String>)> {
    if let Some(known) = task.identity(name) {
        return Some((known.clone(), BTreeMap::new()));
    }
    let is_implied = name == WorkloadIdentity::VAULT && task.vault.is_some();
    if !is_implied {
        return None;
    }
    let audience: Vec<&str> = config.vault_audience.iter().map(String::as_str).collect();
    Some((WorkloadIdentity::named(name, &audience, Some(config.vault_ttl)), config.vault_claims.clone()))
}

/// The task that a token is for.
struct Bearer<'a> {
    alloc: &'a Allocation,
    task: &'a Task,
    node: Option<&'a Node>,
    config: &'a IdentityConfig,
}

impl Bearer<'_> {
    /// The claims, with Nomad's names.
    fn claims(
        &self,
        identity: &WorkloadIdentity,
        extra: &BTreeMap<String, String>,
        now: Timestamp,
        id: &AccessorId,
    ) -> Value {
        let Self { alloc, task, config, .. } = self;
        let job = job_of(&alloc.job);
        let namespace = alloc.job_id().namespace();
        let seconds = now.0 / 1_000_000_000;
        let subject = [alloc.job.region.as_str(), namespace, job, &alloc.group, &task.name, &identity.name].join(":");
        let mut claims = json!({
            "sub": subject,
            "iat": seconds,
            "nbf": seconds,
            "jti": id.to_string(),
            "nomad_namespace": namespace,
            "nomad_job_id": job,
            "nomad_allocation_id": alloc.id.to_string(),
            "nomad_task": task.name,
        });

        // The remaining claims are left out if they have no value.
        match identity.audience.as_slice() {
            // Nomad's clients leave the audience to the servers.
            [] if identity.name == WorkloadIdentity::DEFAULT => {
                claims["aud"] = json!(WorkloadIdentity::DEFAULT_AUDIENCE)
            }
            [] => {}
            [only] => claims["aud"] = json!(only),
            several => claims["aud"] = json!(several),
        }
        if let Some(issuer) = &config.issuer {
            claims["iss"] = json!(issuer);
        }
        if let Some(ttl) = identity.ttl {
            claims["exp"] = json!(seconds + ttl.as_secs());
        }
        if identity.name == WorkloadIdentity::VAULT
            && let Some(vault) = &task.vault
        {
            if !vault.role.is_empty() {
                claims["vault_role"] = json!(vault.role);
            }
            if !vault.namespace.is_empty() {
                claims["vault_namespace"] = json!(vault.namespace);
            }
        }
        if !extra.is_empty() {
            let filled: BTreeMap<&String, String> =
                extra.iter().map(|(name, text)| (name, self.fill(text))).collect_map();
            claims["extra_claims"] = json!(filled);
        }
        claims
    }

    /// Replaces the references that `extra_claims` may have.
    fn fill(&self, text: &str) -> String {
        let Self { alloc, task, node, .. } = self;
        let of_node = |value: fn(&Node) -> String| node.map(value).unwrap_or_default();
        let vault = task.vault.clone().unwrap_or_default();
        let values = [
            ("job.region", alloc.job.region.clone()),
            ("job.namespace", alloc.job_id().namespace().to_owned()),
            ("job.id", job_of(&alloc.job).to_owned()),
            ("job.node_pool", alloc.job.node_pool.clone()),
            ("group.name", alloc.group.clone()),
            ("alloc.id", alloc.id.to_string()),
            ("task.name", task.name.clone()),
            ("node.id", of_node(|node| node.id.to_string())),
            ("node.datacenter", of_node(|node| node.datacenter.clone())),
            ("node.pool", of_node(|node| node.pool.clone())),
            ("node.class", of_node(|node| node.class.clone())),
            ("vault.cluster", "default".to_owned()),
            ("vault.namespace", vault.namespace),
            ("vault.role", vault.role),
        ];
        let values = values.into_iter().map(|(name, value)| (name.to_owned(), value)).collect_map();
        model::interpolation::interpolate(text, &values, &BTreeMap::new())
    }
}

/// The public keys as a JSON Web Key Set (RFC 7517).
pub fn key_set(catalog: &Catalog) -> Value {
    let jwk = |key: &SigningKey| {
        json!({
            "use": "sig",
            "kty": "RSA",
            "alg": "RS256",
            "kid": key.id,
            "n": URL_SAFE_NO_PAD.encode(&key.modulus),
            "e": "AQAB",
        })
    };
    let keys: Vec<Value> = catalog.cluster().signing_keys().iter().map(jwk).collect();
    json!({ "keys": keys })
}

/// Removes replaced keys that are no longer needed. Runs while this server leads.
pub async fn remove_unused_keys(replica: &Replica) {
    let ids = replica.snapshot().unused_signing_keys();
    if ids.is_empty() {
        return;
    }
    if let Err(error) = replica.propose(Command::ChangeSigningKeys(SigningKeyChange::Remove { ids })).await {
        tracing::warn!(%error, "failed to remove unused signing keys; will retry");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixtures::{alloc, node};
    use model::{ExecConfig, Job, JobId, TaskDriver, TaskGroup, VaultAccess};

    #[test]
    fn claims_have_nomads_names_and_the_job_itself_cannot_add_any() {
        let vault = VaultAccess { role: "prod".to_owned(), ..VaultAccess::default() };
        let identities = vec![WorkloadIdentity::named(WorkloadIdentity::DEFAULT, &[], None)];
        let task =
            Task { vault: Some(vault), identities, ..Task::named("api", TaskDriver::Exec(ExecConfig::default())) };
        let groups = vec![TaskGroup { tasks: vec![task.clone()], ..TaskGroup::named("main") }];
        let parent = Some(JobId::new("blue", "batch"));
        let job = Arc::new(Job { groups, parent, id: JobId::new("blue", "batch/dispatch-1"), ..Job::named("batch") });
        let node = node(1);
        let extra = "${job.region}:${job.id}:${node.id}";
        let config = IdentityConfig {
            vault_claims: [("unique".to_owned(), extra.to_owned())].into(),
            ..IdentityConfig::default()
        };
        let alloc = alloc(1, &job, &node);
        let bearer = Bearer { alloc: &alloc, task: &task, node: Some(&node), config: &config };
        let claims = |name: &str| {
            let (identity, extra) = identity_of(&task, name, &config)?;
            Some(bearer.claims(&identity, &extra, Timestamp::from_secs(1000), &AccessorId::from_random(1)))
        };
        let expected = json!({
            "sub": "global:blue:batch:main:api:vault_default",
            "aud": "vault.io",
            "iat": 1000,
            "nbf": 1000,
            "exp": 4600,
            "jti": AccessorId::from_random(1).to_string(),
            "nomad_namespace": "blue",
            "nomad_job_id": "batch",
            "nomad_allocation_id": alloc.id.to_string(),
            "nomad_task": "api",
            "vault_role": "prod",
            "extra_claims": { "unique": format!("global:batch:{}", node.id) },
        });
        assert_eq!(claims("vault_default"), Some(expected));
        assert_eq!(claims("aws"), None, "the job describes no such identity");
        assert_eq!(claims("default").unwrap()["aud"], "nomadproject.io", "a job in JSON need not say so");
    }
}
