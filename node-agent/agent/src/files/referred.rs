//! `secret` blocks: values that a task's configuration refers to. They are read anew at each start. Afterwards
//! only the description that the task was started from has them, which root alone can read.

use super::data::Sources;
use super::tokens::{Access, Missed, Tokens};
use super::{Told, Unprepared, Wanted, passing};
use crate::lookup::Lookup;
use model::{SecretProvider, TaskSecret};
use serde_json::Value;
use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;
use template::exact_json;
use tonic::{Code, Status};

type Fields = BTreeMap<String, String>;

/// Reads all secrets of a task, as `secret.NAME.KEY`. Waits for Vault and the servers for as long as it takes, like
/// templates: after a power cut, nodes may be back long before them.
pub async fn read<T: Future<Output = ()>>(
    wanted: &Wanted,
    sources: &Sources,
    tokens: &Tokens,
    tell: &impl Fn(Told) -> T,
) -> Result<Fields, Unprepared> {
    let access = tokens.access();
    let access = access.as_ref();
    let mut values = Fields::new();
    for secret in &wanted.task.secrets {
        let what = format!("secret {} ({})", secret.name, secret.path);
        let found = tokens.persist(&what, tell, || read_one(secret, wanted, sources, access)).await?;
        values.extend(found.into_iter().map(|(key, value)| (format!("secret.{}.{key}", secret.name), value)));
    }
    Ok(values)
}

async fn read_one(
    secret: &TaskSecret,
    wanted: &Wanted,
    sources: &Sources,
    access: Option<&Access>,
) -> Result<Fields, Missed> {
    match secret.provider {
        SecretProvider::Vault => of_vault(secret, access).await,
        SecretProvider::Variables => of_cluster(secret, wanted, sources).await,
    }
}

fn refused(reason: &str) -> Missed {
    Missed::Final(passing(reason))
}

async fn of_vault(secret: &TaskSecret, access: Option<&Access>) -> Result<Fields, Missed> {
    let access = access.ok_or_else(|| refused("this node has no Vault to ask"))?;
    let session = access.session.borrow().clone();
    let answer = access.vault.read(&session, &secret.path).await?;
    answer.map(|answer| fields(&answer)).ok_or_else(|| refused("there is no such secret"))
}

/// The fields of a secret. Version 2 of the `kv` engine has them one level deeper, beside their metadata.
fn fields(answer: &Value) -> Fields {
    let data = &answer["data"];
    let data = if data["data"].is_object() && data["metadata"].is_object() { &data["data"] } else { data };
    let text = |value: &Value| value.as_str().map_or_else(|| exact_json::to_string(value), str::to_owned);
    data.as_object().into_iter().flatten().map(|(key, value)| (key.clone(), text(value))).collect()
}

async fn of_cluster(secret: &TaskSecret, wanted: &Wanted, sources: &Sources) -> Result<Fields, Missed> {
    let cluster = sources.cluster.as_ref().ok_or_else(|| refused("this node has no servers to ask"))?;
    let lookup = Lookup::Variable { path: secret.path.clone(), alloc_id: wanted.alloc.id };
    let found = cluster.look_up(&lookup, 0, Duration::ZERO).await.map_err(|status| missed(&status))?;
    let entries = found.entries.ok_or_else(|| refused("there is no such variable"))?;
    let text = |value: Vec<u8>| String::from_utf8(value).map_err(|_| refused("has a value that is no text"));
    entries.into_iter().map(|(key, value)| Ok((key, text(value)?))).collect()
}

fn missed(status: &Status) -> Missed {
    match status.code() {
        Code::PermissionDenied | Code::InvalidArgument | Code::OutOfRange => refused(status.message()),
        _ => Missed::Passing(status.message().to_owned()),
    }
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
    fn servers_that_are_away_are_waited_for() {
        let is_waited_for = |status: Status| matches!(missed(&status), Missed::Passing(_));
        assert!(is_waited_for(Status::unavailable("no server is known")));
        assert!(!is_waited_for(Status::permission_denied("it is another job's")));
    }
}
