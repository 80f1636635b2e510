//! The secrets that a server needs before it belongs to a cluster: the cluster secret and the seal key.

use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;
use cloud::{CloudError, Secret};
use pki::{ClusterSecret, SealKey};
use server_core::data_dir::DataDir;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long a server that has a copy of the cluster secret waits for Secrets Manager.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum SealKeyError {
    #[error("failed to use secret {secret}: {reason}")]
    Cloud { secret: String, reason: CloudError },
    #[error("secret {0} holds no seal key; expected 32 bytes in base64")]
    Invalid(String),
    #[error("secret {0} is empty or does not exist; check `seal_key_secret`, or give the key with -seal-key")]
    Missing(String),
    #[error(
        "secret {0} holds the seal key of an existing cluster, so no other one is created. If all its servers are lost, run \
         `meshctl server restore` on one of the new ones"
    )]
    Taken(String),
    #[error(
        "secret {0} holds the seal key of another cluster, so nothing is published; give each cluster its own secrets"
    )]
    Foreign(String),
}

#[derive(Debug, thiserror::Error)]
pub enum ClusterSecretError {
    #[error("secret {secret}: {reason}")]
    Invalid { secret: String, reason: pki::SecretError },
    #[error(transparent)]
    Random(#[from] pki::NoRandomness),
}

/// Fetches the cluster secret, and generates it if this server is the first. Waits for as long as that takes, unless
/// the data directory has a copy: a restart must not depend on AWS.
pub(crate) async fn cluster_secret(secret: &Secret, data_dir: &Path) -> Result<ClusterSecret, ClusterSecretError> {
    let fresh = ClusterSecret::generate()?.reveal();
    let fetch = async {
        loop {
            match secret.get_or_put(&fresh).await {
                Ok(text) => return text,
                Err(error) => tracing::warn!(%secret, %error, "failed to fetch the cluster secret; will retry"),
            }
            sleep(RETRY_INTERVAL).await;
        }
    };

    let text = match DataDir::cluster_secret(data_dir) {
        Some(copy) => timeout(REFRESH_TIMEOUT, fetch).await.unwrap_or_else(|_| {
            tracing::warn!(%secret, "using the copy of the cluster secret in the data directory");
            copy
        }),
        None => fetch.await,
    };
    ClusterSecret::parse(&text)
        .map_err(|error| ClusterSecretError::Invalid { secret: secret.to_string(), reason: error })
}

pub(crate) async fn stored_seal_key(secret: &Secret) -> Result<SealKey, SealKeyError> {
    let text = secret.get().await.map_err(|reason| failed(secret, reason))?;
    let text = text.ok_or_else(|| SealKeyError::Missing(secret.to_string()))?;
    let key = BASE64.decode(text).ok().and_then(|bytes| SealKey::from_bytes(&bytes).ok());
    key.ok_or_else(|| SealKeyError::Invalid(secret.to_string()))
}

/// Stores the key unless the secret has a value, which is never overwritten. Returns whether it holds this key now.
pub(crate) async fn store_seal_key(secret: &Secret, key: &SealKey) -> Result<bool, SealKeyError> {
    let own = BASE64.encode(key.as_bytes());
    Ok(secret.get_or_put(&own).await.map_err(|reason| failed(secret, reason))? == own)
}

fn failed(secret: &Secret, reason: CloudError) -> SealKeyError {
    SealKeyError::Cloud { secret: secret.to_string(), reason }
}

/// The right to create the cluster, which goes to the first server that stores a seal key. Counting servers is not
/// enough in an Auto Scaling group: it may start as many new ones while the old ones are unreachable.
pub(crate) struct BootstrapClaim<'a> {
    secret: Option<&'a Secret>,
    key: &'a SealKey,
    /// Whether the secret was empty at some time. If not, an equal key is the operator's and proves no claim.
    was_empty: bool,
    /// The last failure, and when to try again.
    refusal: Option<(String, Instant)>,
}

impl<'a> BootstrapClaim<'a> {
    pub fn new(secret: Option<&'a Secret>, key: &'a SealKey) -> Self {
        Self { secret, key, was_empty: false, refusal: None }
    }

    /// Tries to get the right. Returns why this server does not have it.
    pub async fn blocker(&mut self) -> Option<String> {
        let secret = self.secret?;
        if self.refusal.as_ref().is_none_or(|(_, until)| Instant::now() >= *until) {
            let claimed = self.claim(secret).await;
            self.refusal = claimed.err().map(|error| (error.to_string(), Instant::now() + RETRY_INTERVAL));
        }
        self.refusal.as_ref().map(|(reason, _)| reason.clone())
    }

    async fn claim(&mut self, secret: &Secret) -> Result<(), SealKeyError> {
        self.was_empty |= secret.get().await.map_err(|reason| failed(secret, reason))?.is_none();
        let is_ours = self.was_empty && store_seal_key(secret, self.key).await?;
        if is_ours { Ok(()) } else { Err(SealKeyError::Taken(secret.to_string())) }
    }
}
