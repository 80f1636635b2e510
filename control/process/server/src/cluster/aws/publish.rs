//! A duty of the leader: keeps the seal key, a join token for nodes and a management token in Secrets Manager.

use super::bootstrap::{SealKeyError, store_seal_key};
use crate::config::AwsConfig;
use catalog::Catalog;
use cloud::Secret;
use cluster_state::acl::{AclChange, AclToken};
use cluster_state::{Command, JoinToken};
use model::{AccessorId, Role, Timestamp};
use pki::Token;
use server_core::auth::workload_identity::WorkloadKeys;
use server_core::auth::{CreateTokenError, Pki, TokenRequest, acl, ca};
use server_core::clock;
use server_core::raft::{ProposeError, ReadUnavailable, Replica};
use server_core::stats::duties::DutyStats;
use server_core::util::ErrorChain;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_FIRST: Duration = Duration::from_secs(1);
const JOIN_TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);

pub(crate) struct Publisher {
    pub replica: Arc<Replica>,
    pub pki: Arc<Pki>,
    pub workload_keys: Arc<WorkloadKeys>,
    pub stats: Arc<DutyStats>,
    pub config: AwsConfig,
}

#[derive(Debug, thiserror::Error)]
enum PublishError {
    #[error(transparent)]
    SealKey(#[from] SealKeyError),
    #[error("secret {secret}")]
    Token { secret: String, source: TokenPublishError },
}

#[derive(Debug, thiserror::Error)]
enum TokenPublishError {
    #[error(transparent)]
    Cloud(#[from] cloud::CloudError),
    #[error(transparent)]
    Read(#[from] ReadUnavailable),
    #[error(transparent)]
    Create(#[from] CreateTokenError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

pub(crate) async fn run(publisher: Arc<Publisher>) {
    publisher.replica.when_initialized().await;
    let mut tokens =
        [(Kind::Join, &publisher.config.join_token), (Kind::Management, &publisher.config.management_token)]
            .map(|(kind, secret)| secret.as_ref().map(|secret| Published { kind, secret, unpublished: None }));

    let mut retry = RETRY_FIRST;
    loop {
        let errors = publish(&publisher, &mut tokens).await;
        for error in &errors {
            publisher.stats.secrets_failures.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(error = %ErrorChain(error), "failed to update Secrets Manager; will retry");
        }
        tokio::time::sleep(if errors.is_empty() { CHECK_INTERVAL } else { retry }).await;
        retry = if errors.is_empty() { RETRY_FIRST } else { CHECK_INTERVAL.min(retry * 2) };
    }
}

async fn publish(publisher: &Publisher, tokens: &mut [Option<Published<'_>>]) -> Vec<PublishError> {
    if let Some(secret) = &publisher.config.seal_key {
        match store_seal_key(secret, publisher.pki.seal()).await {
            Ok(true) => {}
            // The tokens there are the other cluster's, too.
            Ok(false) => return vec![SealKeyError::Foreign(secret.to_string()).into()],
            Err(error) => return vec![error.into()],
        }
    }

    let mut errors = Vec::new();
    for token in tokens.iter_mut().flatten() {
        let renewed = token.renew(publisher).await;
        errors.extend(renewed.err().map(|source| PublishError::Token { secret: token.secret.to_string(), source }));
    }
    errors
}

struct Published<'a> {
    kind: Kind,
    secret: &'a Secret,
    /// A token that could not be stored yet. Creating one for each attempt would fill the catalog.
    unpublished: Option<String>,
}

impl Published<'_> {
    async fn renew(&mut self, publisher: &Publisher) -> Result<(), TokenPublishError> {
        // The catalog is read after the secret and a read barrier, so that it knows any token that the secret holds.
        let stored = self.secret.get().await?;
        publisher.replica.read_barrier().await?;
        let kind = self.kind;
        let is_current = |text: &String| kind.is_current(&publisher.replica.snapshot(), text, clock::now());
        if stored.as_ref().is_some_and(is_current) {
            return Ok(());
        }

        // The token stays in `unpublished` until the secret has it, so that the next attempt reuses it.
        let token = match self.unpublished.take().filter(is_current) {
            Some(token) => token,
            None => kind.create(publisher).await?,
        };
        self.secret.put(self.unpublished.insert(token)).await?;
        self.unpublished = None;
        tracing::info!(secret = %self.secret, kind = kind.name(), "published a new token");
        Ok(())
    }
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Join,
    Management,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Join => "join",
            Self::Management => "management",
        }
    }

    /// Whether the text is a token of this cluster that needs no replacement yet.
    fn is_current(self, catalog: &Catalog, text: &str, now: Timestamp) -> bool {
        match self {
            Self::Join => Token::parse(text).is_ok_and(|token| {
                catalog.cluster().established_authority().map(ca::digest) == Some(token.ca_digest)
                    && catalog.cluster().join_token(&token.digest()).is_some_and(|record| is_fresh(record, now))
            }),
            Self::Management => catalog
                .acl()
                .token_by_digest(&pki::sha256(text.as_bytes()))
                .is_some_and(|token| token.is_management && !token.has_expired(now)),
        }
    }

    async fn create(self, publisher: &Publisher) -> Result<String, TokenPublishError> {
        match self {
            Self::Join => {
                let request = TokenRequest { role: Role::Agent, uses: u32::MAX, ttl: Some(JOIN_TOKEN_TTL) };
                Ok(publisher.pki.create_join_token(request).await?.0)
            }
            Self::Management => {
                let secret = acl::new_secret();
                publisher.replica.propose(Command::ChangeAcl(AclChange::AddToken(management_token(&secret)))).await?;
                Ok(secret)
            }
        }
    }
}

/// Whether nodes can join with the token for more than half of its lifetime.
fn is_fresh(token: &JoinToken, now: Timestamp) -> bool {
    token.role == Role::Agent && token.uses_left > 0 && token.expires_at.since(now) > JOIN_TOKEN_TTL / 2
}

fn management_token(secret: &str) -> AclToken {
    let accessor = AccessorId::from_random(clock::random_bits());
    AclToken::management(accessor, pki::sha256(secret.as_bytes()), "AWS Secrets Manager".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::startup::Server;
    use crate::{Mode, ServerConfig};

    #[tokio::test]
    async fn a_token_is_replaced_when_it_is_half_expired_or_unknown() {
        let dir = tempfile::tempdir().unwrap();
        let config = ServerConfig::new(dir.path(), "s1", Mode::init());
        let config = ServerConfig { rpc_bind: ([127, 0, 0, 1], 0).into(), http_bind: None, ..config };
        let server = Server::start_without_http(config).await.unwrap();
        let publisher = &server.state().leader_context().secrets;
        let before = publisher.replica.snapshot();
        let join = Kind::Join.create(publisher).await.unwrap();
        let management = Kind::Management.create(publisher).await.unwrap();
        let after = publisher.replica.snapshot();
        let now = clock::now();
        let hours = |hours: u64| now.plus(Duration::from_secs(hours * 3600));
        assert!(Kind::Join.is_current(&after, &join, hours(11)));
        assert!(!Kind::Join.is_current(&after, &join, hours(13)));
        assert!(!Kind::Join.is_current(&before, &join, now));
        assert!(Kind::Management.is_current(&after, &management, hours(10_000)));
        assert!(!Kind::Management.is_current(&before, &management, now));
        server.shutdown().await;
    }
}
