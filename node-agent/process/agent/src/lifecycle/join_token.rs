//! Fetches the join token that the servers publish in Secrets Manager.

use agent_core::config::AgentConfig;
use agent_core::node::data_dir::{DataDir, DataDirError};
use agent_core::util::clock::human;
use cloud::{AwsClient, Secret};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const RETRY_FIRST: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(10);
/// How long a node that has joined waits for the token. It needs one only after a restore or a long absence.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);

/// Adds the token to a configuration that has none. A new node waits for it, because the servers may boot later.
pub(crate) async fn with_join_token(mut config: AgentConfig) -> Result<AgentConfig, DataDirError> {
    let aws = &config.lifecycle.aws;
    let (None, Some(id)) = (&config.token, &aws.join_token_secret) else { return Ok(config) };
    let secret = Secret::new(&AwsClient::from_env(aws.region.clone()), id);
    config.token = if DataDir::inspect(&config.data_dir)?.has_certificate() {
        refresh(&secret).await
    } else {
        Some(wait_for(&secret).await)
    };
    Ok(config)
}

async fn refresh(secret: &Secret) -> Option<String> {
    let error = match timeout(REFRESH_TIMEOUT, secret.get()).await {
        Ok(Ok(token)) => return token,
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("timed out after {}", human(REFRESH_TIMEOUT)),
    };
    tracing::warn!(%secret, error, "failed to fetch the join token; starting with this node's certificate");
    None
}

async fn wait_for(secret: &Secret) -> String {
    let mut retry = RETRY_FIRST;
    loop {
        match secret.get().await {
            Ok(Some(token)) => return token,
            Ok(None) => tracing::info!(%secret, "waiting for the join token: the secret is empty or does not exist"),
            Err(error) => tracing::warn!(%secret, %error, "failed to fetch the join token; will retry"),
        }
        sleep(retry).await;
        retry = RETRY_MAX.min(retry * 2);
    }
}
