//! Consul's transactions over keys, and over the nodes, services and checks that are registered through the catalog.

use super::external_nodes::{self, CheckBody, NodeBody, ServiceBody};
use super::sessions::parse_session_id;
use crate::http::answer::{Answer, HttpError, json};
use crate::http::body::Whole;
use crate::http::options::Options;
use crate::http::store::{check_kv, check_writable, shown};
use crate::raft::replica::{ProposeError, ServerState};
use acl::{Ask, Kind, Verb};
use axum::extract::State;
use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use catalog::Catalog;
use http_util::read_body;
use model::service::external::external_instance_id;
use model::store::KV_VALUE_BYTES_MAX;
use model::store::lock::LockedWrite;
use model::{Command, ExternalChange, ExternalId, ExternalOp, Index, KvChange, Refusal, TxnOp, TxnResult};
use serde::Deserialize;
use serde_json::{Value, json as json_value};
use std::sync::Arc;

/// Consul's limit.
const OPERATIONS_MAX: usize = 128;

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
struct Operation {
    #[serde(rename = "KV")]
    kv: Option<KeyOperation>,
    node: Option<NodeOperation>,
    service: Option<ServiceOperation>,
    check: Option<CheckOperation>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NodeOperation {
    verb: String,
    node: NodeBody,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ServiceOperation {
    verb: String,
    node: String,
    service: ServiceBody,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct CheckOperation {
    verb: String,
    check: CheckBody,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
struct KeyOperation {
    verb: String,
    key: String,
    /// Base64.
    value: String,
    flags: u64,
    index: u64,
    session: String,
    namespace: String,
    partition: String,
}

pub(crate) async fn run(State(member): State<Arc<ServerState>>, options: Options, body: Whole) -> Answer {
    check_kv(&member, &options)?;
    let operations: Vec<Operation> = read_body(&body)?;
    if operations.len() > OPERATIONS_MAX {
        let text = format!("a transaction has at most {OPERATIONS_MAX} operations, this one {}", operations.len());
        return Err(HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    let parser = StepParser::new(&member, &operations).await?;
    let steps = operations.into_iter().map(|operation| parser.step(operation)).collect::<Result<Vec<_>, _>>()?;
    steps.iter().try_for_each(|step| parser.require(&options, step))?;
    let (index, outcome) = if steps.iter().any(TxnOp::is_write) {
        match member.propose(Command::Transaction(steps)).await {
            Ok(applied) => (applied.index, Ok(applied.results)),
            Err(ProposeError::Refused(refusal)) => (member.snapshot().index(), Err(refusal)),
            Err(error) => return Err(error.into()),
        }
    } else {
        let catalog = options.settle(&member, &[]).await?;
        (catalog.index(), catalog.read_transaction(&steps))
    };
    let catalog = member.snapshot();
    let (status, answer) = txn_response(outcome, |result| match result {
        TxnResult::Key(entry) => {
            let ask = Ask::Thing { kind: Kind::Key, name: &entry.key, verb: Verb::Read };
            options.may(ask).then(|| json_value!({ "KV": shown(entry) }))
        }
        TxnResult::External(record) => Some(external_nodes::shown(&catalog, record)),
    })?;
    let mut response = json(&member, &options, index, &answer);
    *response.status_mut() = status;
    Ok(response)
}

/// `show` leaves out what the caller may not see.
fn txn_response(
    outcome: Result<Vec<TxnResult>, Refusal>,
    show: impl Fn(&TxnResult) -> Option<Value>,
) -> Result<(StatusCode, Value), HttpError> {
    match outcome {
        Ok(results) => {
            let results: Vec<Value> = results.iter().filter_map(show).collect();
            Ok((StatusCode::OK, json_value!({ "Results": results, "Errors": null })))
        }
        Err(Refusal::TransactionFailed { failures }) => {
            let error = |(position, reason)| json_value!({ "OpIndex": position, "What": reason });
            let errors: Vec<Value> = failures.into_iter().map(error).collect();
            Ok((StatusCode::CONFLICT, json_value!({ "Results": null, "Errors": errors })))
        }
        Err(refusal) => Err(ProposeError::Refused(refusal).into()),
    }
}

/// Reads operations. Those over nodes, services and checks depend on what is registered already.
struct StepParser<'a> {
    member: &'a ServerState,
    catalog: Catalog,
}

impl<'a> StepParser<'a> {
    async fn new(member: &'a ServerState, operations: &[Operation]) -> Result<Self, HttpError> {
        if operations.iter().any(|operation| operation.kv.is_none()) {
            member.read_barrier().await?;
        }
        Ok(Self { member, catalog: member.snapshot() })
    }

    fn step(&self, operation: Operation) -> Result<TxnOp, HttpError> {
        let step = match operation {
            Operation { kv: Some(kv), node: None, service: None, check: None } => return key_step(kv),
            Operation { kv: None, node: Some(asked), service: None, check: None } => self.node_step(asked)?,
            Operation { kv: None, node: None, service: Some(asked), check: None } => self.service_step(asked)?,
            Operation { kv: None, node: None, service: None, check: Some(asked) } => check_step(asked)?,
            _ => return Err(HttpError::bad_request("each operation has one of KV, Node, Service and Check")),
        };
        Ok(TxnOp::External(Box::new(step)))
    }

    fn node_step(&self, NodeOperation { verb, node }: NodeOperation) -> Result<ExternalOp, HttpError> {
        let (name, index) = (node.node.clone(), node.modify_index);
        let set = || node.located(self.member, &self.catalog)?.change(&self.catalog);
        external_step(&verb, index, ExternalId::Node { name: name.clone() }, set, ExternalChange::RemoveNode { name })
    }

    fn service_step(&self, operation: ServiceOperation) -> Result<ExternalOp, HttpError> {
        let ServiceOperation { verb, node, service } = operation;
        let id = ExternalId::Service { node: node.clone(), id: service.id().to_owned() };
        let delete = ExternalChange::Deregister { id: external_instance_id(&node, service.id()) };
        let index = service.modify_index;
        let set = || {
            let existing = self.catalog.external_node(&node).map(|existing| existing.address.clone());
            let node = NodeBody { node, address: existing.unwrap_or_default(), ..NodeBody::default() };
            service.change(&self.catalog, &node.located(self.member, &self.catalog)?)
        };
        external_step(&verb, index, id, set, delete)
    }

    fn require(&self, options: &Options, step: &TxnOp) -> Result<(), HttpError> {
        match step {
            TxnOp::External(step) => match &**step {
                ExternalOp::Change { change, .. } => external_nodes::authorize_change(options, &self.catalog, change),
                ExternalOp::Get(id) => external_nodes::authorize_read(options, &self.catalog, id),
            },
            step => {
                let Some(ask) = required_permission(step) else { return Ok(()) };
                if let Ask::Thing { name, verb: Verb::Write, .. } | Ask::Below { prefix: name, .. } = ask {
                    check_writable(name)?;
                }
                options.require(ask)
            }
        }
    }
}

fn check_step(CheckOperation { verb, check }: CheckOperation) -> Result<ExternalOp, HttpError> {
    let (node, id, index) = (check.node.clone(), check.id().to_owned(), check.modify_index);
    let delete = ExternalChange::RemoveCheck { node: node.clone(), id: id.clone() };
    let named = ExternalId::Check { node: node.clone(), id };
    external_step(&verb, index, named, || check.change(&node), delete)
}

/// The step that the verb asks for. `set` makes the change that adds or replaces the record, and `gone` removes it.
fn external_step(
    verb: &str,
    index: u64,
    id: ExternalId,
    set: impl FnOnce() -> Result<ExternalChange, HttpError>,
    delete: ExternalChange,
) -> Result<ExternalOp, HttpError> {
    let cas = Some(Index(index));
    Ok(match verb {
        "get" => ExternalOp::Get(id),
        "set" => ExternalOp::Change { change: set()?, cas: None },
        "cas" => ExternalOp::Change { change: set()?, cas },
        "delete" => ExternalOp::Change { change: delete, cas: None },
        "delete-cas" => ExternalOp::Change { change: delete, cas },
        other => return Err(HttpError::bad_request(format!("Verb: `{other}` is not known"))),
    })
}

fn key_step(kv: KeyOperation) -> Result<TxnOp, HttpError> {
    let KeyOperation { verb, key, value, flags, index, session, namespace, partition } = kv;
    if [namespace, partition].iter().any(|name| !matches!(name.as_str(), "" | "default")) {
        return Err(HttpError::not_implemented("Namespace and Partition of a key are not built yet; leave them out"));
    }
    let value = BASE64.decode(&value).map_err(|_| HttpError::bad_request(format!("{key}: its Value is no base64")))?;
    if value.len() > KV_VALUE_BYTES_MAX {
        // Vault recognizes these words, but only in a refusal of the whole transaction.
        let text = format!("Value for key {key:?} is too large ({} > {KV_VALUE_BYTES_MAX} bytes)", value.len());
        return Err(HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    let cas = Some(Index(index));
    Ok(match verb.as_str() {
        "get-or-empty" if key.is_empty() => return Err(HttpError::bad_request("Key: say which one to get")),
        "set" => TxnOp::Change(KvChange::Set { key, value, flags, cas: None }),
        "cas" => TxnOp::Change(KvChange::Set { key, value, flags, cas }),
        "delete" => TxnOp::Change(KvChange::Delete { key, cas: None }),
        "delete-cas" => TxnOp::Change(KvChange::Delete { key, cas }),
        "delete-tree" => TxnOp::Change(KvChange::DeletePrefix { prefix: key }),
        "lock" => TxnOp::Acquire(LockedWrite { key, value, flags, session: parse_session_id(&session)? }),
        "unlock" => TxnOp::Release(LockedWrite { key, value, flags, session: parse_session_id(&session)? }),
        "get" => TxnOp::Read { key, must_exist: true },
        "get-or-empty" => TxnOp::Read { key, must_exist: false },
        "get-tree" => TxnOp::ReadPrefix { prefix: key },
        "check-index" => TxnOp::CheckIndex { key, index: Index(index) },
        "check-session" => TxnOp::CheckSession { key, session: parse_session_id(&session)? },
        "check-not-exists" => TxnOp::CheckAbsent { key },
        other => return Err(HttpError::bad_request(format!("Verb: `{other}` is not known"))),
    })
}

/// The permission that a step over keys needs. What a prefix holds is shown as far as the caller may read it.
fn required_permission(step: &TxnOp) -> Option<Ask<'_>> {
    let kind = Kind::Key;
    Some(match step {
        TxnOp::Change(KvChange::DeletePrefix { prefix }) => Ask::Below { kind, prefix, verb: Verb::Write },
        TxnOp::Change(KvChange::Set { key: name, .. } | KvChange::Delete { key: name, .. })
        | TxnOp::Acquire(LockedWrite { key: name, .. })
        | TxnOp::Release(LockedWrite { key: name, .. }) => Ask::Thing { kind, name, verb: Verb::Write },
        TxnOp::Read { key: name, .. }
        | TxnOp::CheckIndex { key: name, .. }
        | TxnOp::CheckSession { key: name, .. }
        | TxnOp::CheckAbsent { key: name } => Ask::Thing { kind, name, verb: Verb::Read },
        TxnOp::ReadPrefix { .. } => Ask::Any { kind, verb: Verb::Read },
        TxnOp::External(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::Health;

    fn read(body: Value) -> Result<Vec<TxnOp>, HttpError> {
        let operations: Vec<Operation> = read_body(body.to_string().as_bytes())?;
        operations.into_iter().map(|operation| key_step(operation.kv.expect("over a key"))).collect()
    }

    #[test]
    fn operations_are_read_as_clients_write_them() {
        let session = "7b5b3c5e-0000-4000-8000-000000000001";
        let write = |value: &[u8]| LockedWrite {
            key: "a".to_owned(),
            value: value.to_vec(),
            flags: 0,
            session: parse_session_id(session).expect("a session"),
        };
        for (kv, expect) in [
            (
                json_value!({ "Verb": "lock", "Key": "a", "Value": "eA==", "Session": session }),
                TxnOp::Acquire(write(b"x")),
            ),
            (
                json_value!({ "Verb": "unlock", "Key": "a", "Value": null, "Flags": 0, "Index": 0, "Session": session }),
                TxnOp::Release(write(b"")),
            ),
            (
                json_value!({ "Verb": "delete-cas", "Key": "a", "Index": 7 }),
                TxnOp::Change(KvChange::Delete { key: "a".to_owned(), cas: Some(Index(7)) }),
            ),
            (
                json_value!({ "Verb": "get-or-empty", "Key": "a" }),
                TxnOp::Read { key: "a".to_owned(), must_exist: false },
            ),
        ] {
            let body = json_value!([{ "KV": kv, "Node": null, "Service": null, "Check": null }]);
            assert_eq!(read(body.clone()), Ok(vec![expect]), "{body}");
        }
    }

    #[test]
    fn checks_are_written_back_as_they_were_read() {
        let read = |verb: &str| {
            let check = json_value!({ "Node": "legacy", "CheckID": "up", "Status": "passing", "ModifyIndex": 7 });
            let body = json_value!({ "Verb": verb, "Check": check }).to_string();
            check_step(read_body(body.as_bytes()).expect("an operation"))
        };
        let Ok(ExternalOp::Change { change: ExternalChange::SetCheck(check), cas }) = read("cas") else {
            panic!("another step")
        };
        assert_eq!((check.check.id.as_str(), check.check.health, cas), ("up", Health::Passing, Some(Index(7))));
        let (node, id) = ("legacy".to_owned(), "up".to_owned());
        assert_eq!(read("get"), Ok(ExternalOp::Get(ExternalId::Check { node: node.clone(), id: id.clone() })));
        let delete = ExternalOp::Change { change: ExternalChange::RemoveCheck { node, id }, cas: None };
        assert_eq!(read("delete"), Ok(delete));
        assert!(read("lock").is_err_and(|error| error.text().contains("`lock`")));
    }

    #[test]
    fn invalid_and_unsupported_operations_are_rejected() {
        let long = BASE64.encode(vec![0; KV_VALUE_BYTES_MAX + 1]);
        for (operation, word) in [
            (json_value!({ "KV": { "Verb": "set", "Key": "a", "Value": long } }), "is too large"),
            (json_value!({ "KV": { "Verb": "put", "Key": "a" } }), "`put`"),
            (json_value!({ "KV": { "Verb": "set", "Key": "a", "Value": "?" } }), "base64"),
            (json_value!({ "KV": { "Verb": "lock", "Key": "a" } }), "session"),
        ] {
            let error = read(json_value!([operation])).expect_err(word);
            assert!(error.text().contains(word), "{error:?}");
        }
    }
}
