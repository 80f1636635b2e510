//! `secret` blocks: values that a task's configuration refers to. They are read again at each start. For a restart that gets
//! no answer, the agent has copies in a directory in memory that the task does not see.

use super::layout::TaskLayout;
use super::template_data::{Sources, is_refusal};
use super::tokens::{FetchError, Tokens, VaultHandle};
use super::{PrepareFailure, TaskInputs, retryable};
use crate::EventMessage;
use agent_core::cluster::client::Lookup;
use model::{SecretProvider, TaskSecret};
use ordered::CollectMap;
use serde_json::Value;
use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;
use template::exact_json;
use tonic::Status;
use usertext::one_line;

type Fields = BTreeMap<String, String>;

const COPY_BYTES_MAX: u64 = 1 << 20;

/// Reads all secrets of a task, as `secret.NAME.KEY`. Without a copy, it waits for Vault and the servers for as long as
/// it takes, like templates: after a power cut, nodes may be back long before them.
pub async fn read<T: Future<Output = ()>>(
    inputs: &TaskInputs,
    sources: &Sources,
    layout: &TaskLayout,
    tokens: &Tokens,
    emit: &impl Fn(EventMessage) -> T,
) -> Result<Fields, PrepareFailure> {
    let access = tokens.access();
    let access = access.as_ref();
    let mut values = Fields::new();
    for (number, secret) in inputs.task.secrets.iter().enumerate() {
        let what = format!("secret {} ({})", secret.name, secret.path);
        // No identity has a dot in its name. A change of the task's secrets replaces the allocation.
        let copy = layout.private_file(&format!("secret.{number}"));
        let kept = copy.read(COPY_BYTES_MAX).ok().flatten().and_then(|json| serde_json::from_slice(&json).ok());
        let found = tokens.fetch_or(kept, &what, emit, || read_one(secret, inputs, sources, access)).await?;
        if let Err(error) = copy.write(&serde_json::to_vec(&found).unwrap_or_default(), 0o600, None) {
            tracing::warn!(error = one_line(&error), "failed to keep {what} for a restart without servers");
        }
        values.extend(found.into_iter().map(|(key, value)| (format!("secret.{}.{key}", secret.name), value)));
    }
    Ok(values)
}

/// Reads the secrets that are variables, in one attempt.
pub async fn read_variables(inputs: &TaskInputs, sources: &Sources) -> Result<Fields, PrepareFailure> {
    let mut values = Fields::new();
    for secret in inputs.task.secrets.iter().filter(|secret| secret.provider == SecretProvider::Variables) {
        match read_variable(secret, inputs, sources).await {
            Ok(found) => {
                values.extend(found.into_iter().map(|(key, value)| (format!("secret.{}.{key}", secret.name), value)))
            }
            Err(FetchError::Transient(reason) | FetchError::Permanent(PrepareFailure { reason, .. })) => {
                return Err(retryable(format!("secret {} ({}): {reason}", secret.name, secret.path)));
            }
        }
    }
    Ok(values)
}

async fn read_one(
    secret: &TaskSecret,
    inputs: &TaskInputs,
    sources: &Sources,
    access: Option<&VaultHandle>,
) -> Result<Fields, FetchError> {
    match secret.provider {
        SecretProvider::Vault => read_from_vault(secret, access).await,
        SecretProvider::Variables => read_variable(secret, inputs, sources).await,
    }
}

fn denied(reason: &str) -> FetchError {
    FetchError::Permanent(retryable(reason))
}

async fn read_from_vault(secret: &TaskSecret, access: Option<&VaultHandle>) -> Result<Fields, FetchError> {
    let access = access.ok_or_else(|| denied("Vault is not configured on this node"))?;
    let session = access.session.borrow().clone();
    let response = access.vault.read(&session, &secret.path).await?;
    response.map(|response| fields(&response)).ok_or_else(|| denied("secret not found"))
}

/// The fields of a secret. Version 2 of the `kv` engine has them one level deeper, beside their metadata.
fn fields(response: &Value) -> Fields {
    let data = &response["data"];
    let data = if data["data"].is_object() && data["metadata"].is_object() { &data["data"] } else { data };
    let text = |value: &Value| value.as_str().map_or_else(|| exact_json::to_string(value), str::to_owned);
    data.as_object().into_iter().flatten().map(|(key, value)| (key.clone(), text(value))).collect_map()
}

async fn read_variable(secret: &TaskSecret, inputs: &TaskInputs, sources: &Sources) -> Result<Fields, FetchError> {
    let cluster = sources.cluster.as_ref().ok_or_else(|| denied("this agent has no servers"))?;
    let lookup = Lookup::Variable { path: secret.path.clone(), alloc_id: inputs.alloc.id };
    let found = cluster.look_up(&lookup, 0, Duration::ZERO).await.map_err(|status| classify(&status))?;
    let entries = found.entries.ok_or_else(|| denied("variable not found"))?;
    let text = |value: Vec<u8>| String::from_utf8(value).map_err(|_| denied("a value is not valid UTF-8"));
    entries.into_iter().map(|(key, value)| Ok((key, text(value)?))).try_collect_map()
}

fn classify(status: &Status) -> FetchError {
    if is_refusal(status) { denied(status.message()) } else { FetchError::Transient(status.message().to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn both_versions_of_the_engine_have_the_same_fields() {
        let expected = BTreeMap::from([("a".to_owned(), "x".to_owned()), ("b".to_owned(), "7".to_owned())]);
        let data = json!({ "a": "x", "b": 7 });
        assert_eq!(fields(&json!({ "data": data })), expected);
        assert_eq!(fields(&json!({ "data": { "data": data, "metadata": { "version": 1 } } })), expected);
    }

    #[test]
    fn unavailable_servers_are_retried() {
        let is_waited_for = |status: Status| matches!(classify(&status), FetchError::Transient(_));
        assert!(is_waited_for(Status::unavailable("no server is known")));
        assert!(!is_waited_for(Status::permission_denied("it is another job's")));
    }
}
