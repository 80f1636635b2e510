//! Writes what this server's configuration says about ACLs to the catalog: its settings for the two APIs, and Consul's
//! initial management token.

use crate::ServerState;
use crate::token_secrets::store_secret;
use cluster_state::acl::AclChange;
use cluster_state::acl::consul::{ConsulAclChange, ConsulToken, Grants};
use cluster_state::{Command, Table, features};
use model::acl::Api;
use model::{AccessorId, Index};
use server_core::clock;
use server_core::raft::{ProposeError, ReadUnavailable};
use server_core::state::watch::Topic;
use std::sync::Arc;
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
enum SetupError {
    #[error(transparent)]
    Read(#[from] ReadUnavailable),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Seal(#[from] pki::SealError),
}

/// Runs for as long as the server does, because removed servers and restored snapshots make more writes necessary.
pub(crate) async fn run(state: Arc<ServerState>) {
    let changes = state.watches().subscribe([Table::Access, Table::Servers, Table::Cluster].map(Topic::Table).into());
    loop {
        match write_missing(&state).await {
            Ok(()) => changes.changed().await,
            Err(error) => {
                tracing::debug!(%error, "failed to write this server's ACL configuration; will retry");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

async fn write_missing(state: &ServerState) -> Result<(), SetupError> {
    let callers = state.callers();
    let server = state.id();

    // The caller tries again when this server has been listed, or the feature level has risen.
    let is_member = state.snapshot().cluster().servers().any(|member| member.id == server);
    if !is_member || state.snapshot().feature_level() < features::BASELINE {
        return Ok(());
    }

    if !state.snapshot().has_acl_settings(server, callers.settings) {
        state.propose(Command::ChangeAcl(AclChange::PublishSettings { server, settings: callers.settings })).await?;
    }

    // As in Consul, a token that was deleted comes back with the next start.
    let is_due = !*callers.is_set_up.borrow() || state.snapshot().acl().consul_bootstrapped_at() == Index(0);
    if let Some(secret) = state.config().acl.tokens.initial_management.as_deref().filter(|_| is_due) {
        add_initial_token(state, secret).await?;
    }

    // Requests with the initial token wait for this flag.
    callers.is_set_up.send_replace(true);
    Ok(())
}

async fn add_initial_token(state: &ServerState, secret: &str) -> Result<(), SetupError> {
    // Another server with the same configuration may have stored the token already.
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let stored = store_secret(state, secret)?;
    if !state.acl_enforcement().is_enabled(Api::Consul)
        || catalog.acl().consul_token_by_digest(&stored.digest).is_some()
    {
        return Ok(());
    }

    let token = ConsulToken {
        accessor: AccessorId::from_random(clock::random_bits()),
        digest: stored.digest,
        sealed_secret: stored.sealed,
        description: "Initial Management Token".to_owned(),
        grants: Grants::global_management(),
        ..ConsulToken::anonymous()
    };
    let is_first = catalog.acl().consul_bootstrapped_at() == Index(0);
    let change = if is_first { ConsulAclChange::Bootstrap(token) } else { ConsulAclChange::AddToken(token) };
    state.propose(Command::ChangeAcl(AclChange::Consul(change))).await?;
    tracing::info!("created Consul's initial management token from the configuration");
    Ok(())
}
