//! Consul's transactions over keys, and over the nodes, services and checks that are registered through the catalog.

use crate::external_nodes::{self, set_check, set_node, set_service, with_defaults};
use crate::kv::{check_kv, check_writable};
use crate::params::query_meta;
use crate::sessions::session_id;
use acl::{Kind, Permission, Verb};
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use api_core::views::kv::to_kv_pair;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use catalog::Catalog;
use cluster_state::store::KV_VALUE_BYTES_MAX;
use cluster_state::store::lock::LockedWrite;
use cluster_state::{Command, ExternalChange, ExternalId, ExternalOp, KvChange, Refusal, TxnOp, TxnResult};
use consul_api::{CatalogNodeRequest, Style, TxnCheckOp, TxnError, TxnKvOp, TxnNodeOp, TxnResponse, TxnServiceOp};
use http_util::read_body;
use model::discovery::external::external_instance_id;
use model::{Index, LockSessionId};
use server::ServerState;
use server::raft::ProposeError;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Consul's limit.
const OPERATIONS_MAX: usize = 128;
const UNREADABLE: &str = "Failed to parse body";

pub(crate) async fn run(State(state): State<Arc<ServerState>>, options: QueryOptions, body: RequestBody) -> ApiResult {
    check_kv(&state, &options)?;
    let unreadable = |error: HttpError| HttpError::bad_request(format!("{UNREADABLE}: {}", error.text()));
    let operations: Vec<consul_api::TxnOp> = read_body(&body).map_err(unreadable)?;
    if operations.len() > OPERATIONS_MAX {
        let text = format!("Transaction contains too many operations ({} > {OPERATIONS_MAX})", operations.len());
        return Err(HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }

    // Convert and authorize every operation before any runs. In compatibility mode, most failures are listed by
    // operation with status 409. Otherwise the first one fails the whole request.
    let parser = StepParser::new(&state, &operations).await?;
    let without_session = positions_without_session(&operations);
    let steps = match parser.authorized_steps(&options, operations) {
        Ok(steps) => steps,
        Err(failures) => {
            let mut errors = Vec::new();
            for (op_index, error) in failures {
                match as_failed_operation(&error) {
                    Some(what) if parser.style == Style::Consul => errors.push(TxnError { op_index, what }),
                    _ => return Err(error),
                }
            }
            let response =
                TxnResponse { results: None, errors: Some(errors), meta: Some(query_meta(&state, &options)) };
            return Ok((StatusCode::CONFLICT, axum::Json(response)).into_response());
        }
    };

    // A transaction with writes goes through Raft. One that only reads runs on a snapshot.
    parser.add_records_beside_agents(&steps).await?;
    let style = parser.style;
    let has_writes = steps.iter().any(TxnOp::is_write);
    let (index, outcome) = if has_writes {
        match state.propose(Command::Transaction(steps)).await {
            Ok(applied) => (applied.index, Ok(applied.results)),
            Err(ProposeError::Refused(refusal)) => (state.snapshot().index(), Err(refusal)),
            Err(error) => return Err(error.into()),
        }
    } else {
        let catalog = options.wait_for_tables(&state, &[]).await?;
        (catalog.index(), catalog.read_transaction(&steps))
    };

    // Render the results, without the keys that the caller may not read.
    let catalog = state.snapshot();
    let (status, mut body) = txn_response(outcome, |result| match result {
        TxnResult::Key(entry) => {
            let permission = Permission::Resource { kind: Kind::Key, name: &entry.key, verb: Verb::Read };
            options.may(permission).then(|| consul_api::TxnResult::Kv(to_kv_pair(entry)))
        }
        TxnResult::External(record) => Some(external_nodes::txn_result(&catalog, record, style)),
    })?;
    // A lock without a session has run with the nil id. Report the session as missing instead.
    for error in body.errors.iter_mut().flatten().filter(|error| without_session.contains(&error.op_index)) {
        "missing session".clone_into(&mut error.what);
    }
    body.meta = (!has_writes).then(|| query_meta(&state, &options));
    let mut response = json_response(&state, &options, index, &body);
    *response.status_mut() = status;
    Ok(response)
}

/// The locks and unlocks that name no session. They fail along with the other operations, not before them.
fn positions_without_session(operations: &[consul_api::TxnOp]) -> BTreeSet<u32> {
    let lacks_session = |kv: &TxnKvOp| kv.session.is_empty() && matches!(kv.verb.as_str(), "lock" | "unlock");
    let positioned = (0..).zip(operations);
    positioned.filter(|(_, one)| one.kv.as_ref().is_some_and(lacks_session)).map(|(position, _)| position).collect()
}

/// The text, if Consul reports the error as that of an operation and not of the request.
fn as_failed_operation(error: &HttpError) -> Option<String> {
    match error.status() {
        StatusCode::FORBIDDEN => Some("Permission denied".to_owned()),
        StatusCode::BAD_REQUEST if !error.text().starts_with(UNREADABLE) => Some(error.text().to_owned()),
        _ => None,
    }
}

/// `convert` omits what the caller may not see.
fn txn_response(
    outcome: Result<Vec<TxnResult>, Refusal>,
    convert: impl Fn(&TxnResult) -> Option<consul_api::TxnResult>,
) -> Result<(StatusCode, TxnResponse), HttpError> {
    match outcome {
        Ok(results) => {
            let results = Some(results.iter().filter_map(convert).collect());
            Ok((StatusCode::OK, TxnResponse { results, errors: None, meta: None }))
        }
        Err(Refusal::TransactionFailed { failures }) => {
            let errors = Some(failures.into_iter().map(|(op_index, what)| TxnError { op_index, what }).collect());
            Ok((StatusCode::CONFLICT, TxnResponse { results: None, errors, meta: None }))
        }
        Err(refusal) => Err(ProposeError::Refused(refusal).into()),
    }
}

/// Parses operations. Those on nodes, services and checks depend on what is registered already.
struct StepParser<'a> {
    state: &'a ServerState,
    catalog: Catalog,
    style: Style,
}

impl<'a> StepParser<'a> {
    async fn new(state: &'a ServerState, operations: &[consul_api::TxnOp]) -> Result<Self, HttpError> {
        if operations.iter().any(|operation| operation.kv.is_none()) {
            state.read_barrier().await?;
        }
        Ok(Self { state, catalog: state.snapshot(), style: Style::of(state.compatibility_mode()) })
    }

    /// Fails with the error and the position of every operation that is invalid or not allowed.
    fn authorized_steps(
        &self,
        options: &QueryOptions,
        operations: Vec<consul_api::TxnOp>,
    ) -> Result<Vec<TxnOp>, Vec<(u32, HttpError)>> {
        let mut steps = Vec::new();
        let mut failures = Vec::new();
        for (position, operation) in (0..).zip(operations) {
            match self.step(operation).and_then(|step| self.require(options, &step).map(|()| step)) {
                Ok(step) => steps.push(step),
                Err(error) => failures.push((position, error)),
            }
        }
        if failures.is_empty() { Ok(steps) } else { Err(failures) }
    }

    fn step(&self, operation: consul_api::TxnOp) -> Result<TxnOp, HttpError> {
        let step = match operation {
            consul_api::TxnOp { kv: Some(kv), node: None, service: None, check: None } => {
                return key_step(kv, self.style);
            }
            consul_api::TxnOp { kv: None, node: Some(op), service: None, check: None } => self.node_step(op)?,
            consul_api::TxnOp { kv: None, node: None, service: Some(op), check: None } => self.service_step(op)?,
            consul_api::TxnOp { kv: None, node: None, service: None, check: Some(op) } => check_step(op)?,
            _ => {
                return Err(HttpError::bad_request(format!(
                    "{UNREADABLE}: invalid operation: expected exactly one of KV, Node, Service and Check",
                )));
            }
        };
        Ok(TxnOp::External(Box::new(step)))
    }

    fn node_step(&self, TxnNodeOp { verb, node }: TxnNodeOp) -> Result<ExternalOp, HttpError> {
        let name = self.node_name(&node);
        let index = node.modify_index;
        let set = || {
            if node.address.is_empty() {
                return Err(HttpError::bad_request("Must provide address"));
            }
            set_node(with_defaults(self.state, &self.catalog, node)?)
        };
        external_step(&verb, index, ExternalId::Node { name: name.clone() }, set, ExternalChange::RemoveNode { name })
    }

    /// An operation may name a node by its id alone.
    fn node_name(&self, node: &CatalogNodeRequest) -> String {
        if !node.node.is_empty() || node.id.is_empty() {
            return node.node.clone();
        }
        let with_agent = self.catalog.nodes().iter_named().map(|one| (one.consul_id(), &one.name));
        let mut all =
            with_agent.chain(self.catalog.registrations().external_nodes().map(|one| (one.id.clone(), &one.name)));
        all.find(|(id, _)| id.eq_ignore_ascii_case(&node.id)).map_or(&node.id, |(_, name)| name).clone()
    }

    fn service_step(&self, operation: TxnServiceOp) -> Result<ExternalOp, HttpError> {
        let TxnServiceOp { verb, node, service } = operation;
        let id = ExternalId::Service { node: node.clone(), id: service.id().to_owned() };
        let delete = ExternalChange::Deregister { id: external_instance_id(&node, service.id()) };
        let index = service.modify_index;
        let set = || {
            let existing = self.catalog.registrations().external_node(&node).map(|existing| existing.address.clone());
            let node =
                CatalogNodeRequest { node, address: existing.unwrap_or_default(), ..CatalogNodeRequest::default() };
            set_service(service, &with_defaults(self.state, &self.catalog, node)?)
        };
        external_step(&verb, index, id, set, delete)
    }

    /// Services and checks of a node with an agent need a record beside that node, which clients never see.
    async fn add_records_beside_agents(&self, steps: &[TxnOp]) -> Result<(), HttpError> {
        let written = |step: &TxnOp| {
            let TxnOp::External(step) = step else { return None };
            let ExternalOp::Change { change, .. } = &**step else { return None };
            match change.written_id()? {
                ExternalId::Service { node, .. } | ExternalId::Check { node, .. } => Some(node),
                ExternalId::Node { .. } => None,
            }
        };

        // Each missing record is written by a command of its own, ahead of the transaction.
        let names: BTreeSet<String> = steps.iter().filter_map(written).collect();
        let lacking = names.iter().filter(|name| self.catalog.registrations().external_node(name).is_none());
        let agents = lacking.filter_map(|name| self.catalog.nodes().named(name));
        let records: Vec<_> = agents.map(|agent| external_nodes::record_beside(agent)).collect();
        for record in records {
            self.state.propose(Command::ChangeExternal(set_node(record)?)).await?;
        }
        Ok(())
    }

    fn require(&self, options: &QueryOptions, step: &TxnOp) -> Result<(), HttpError> {
        match step {
            TxnOp::External(step) => match &**step {
                ExternalOp::Change { change, .. } => external_nodes::authorize_change(options, &self.catalog, change),
                ExternalOp::Get(id) => external_nodes::authorize_read(options, &self.catalog, id),
            },
            step => {
                let Some(permission) = required_permission(step) else { return Ok(()) };
                if let Permission::Resource { name, verb: Verb::Write, .. } | Permission::Prefix { prefix: name, .. } =
                    permission
                {
                    check_writable(name)?;
                }
                options.require(permission)
            }
        }
    }
}

fn check_step(TxnCheckOp { verb, check }: TxnCheckOp) -> Result<ExternalOp, HttpError> {
    let node = check.node.clone();
    let id = check.id().to_owned();
    let index = check.modify_index;
    let delete = ExternalChange::RemoveCheck { node: node.clone(), id: id.clone() };
    let named = ExternalId::Check { node: node.clone(), id };
    external_step(&verb, index, named, || set_check(check, &node), delete)
}

/// The step for a verb. `set` builds the change that adds or replaces the record, and `delete` removes it.
fn external_step(
    verb: &str,
    index: u64,
    id: ExternalId,
    set: impl FnOnce() -> Result<ExternalChange, HttpError>,
    delete: ExternalChange,
) -> Result<ExternalOp, HttpError> {
    let cas = Some(Index(index));
    let kind = match id {
        ExternalId::Node { .. } => "Node",
        ExternalId::Service { .. } => "Service",
        ExternalId::Check { .. } => "Check",
    };
    Ok(match verb {
        "get" => ExternalOp::Get(id),
        "set" => ExternalOp::Change { change: set()?, cas: None },
        "cas" => ExternalOp::Change { change: set()?, cas },
        "delete" => ExternalOp::Change { change: delete, cas: None },
        "delete-cas" => ExternalOp::Change { change: delete, cas },
        other => {
            let expected = "expected get, set, cas, delete or delete-cas";
            return Err(HttpError::bad_request(format!("unknown {kind} verb {other:?}; {expected}")));
        }
    })
}

fn key_step(kv: TxnKvOp, style: Style) -> Result<TxnOp, HttpError> {
    let TxnKvOp { verb, key, value, flags, index, session, namespace, partition } = kv;
    if [namespace, partition].iter().any(|name| !matches!(name.as_str(), "" | "default")) {
        return Err(HttpError::not_implemented("Namespace and Partition of a key are not supported yet; omit them"));
    }
    let value = BASE64
        .decode(&value)
        .map_err(|_| HttpError::bad_request(format!("{UNREADABLE}: invalid Value for key {key}: expected base64")))?;
    if value.len() > KV_VALUE_BYTES_MAX {
        // Vault recognizes these words, but only in an error for the whole transaction.
        let text = format!("Value for key {key:?} is too large ({} > {KV_VALUE_BYTES_MAX} bytes)", value.len());
        return Err(HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }

    let cas = Some(Index(index));
    // In compatibility mode, a lock without a session gets the nil id, and so fails when the transaction runs.
    let holder = || match style {
        Style::Consul if session.is_empty() => Ok(LockSessionId(Default::default())),
        _ => session_id(&session, style),
    };
    Ok(match verb.as_str() {
        "get-or-empty" if key.is_empty() => return Err(HttpError::bad_request("Must provide key")),
        "set" | "cas" if key.is_empty() && style == Style::Consul => {
            return Err(HttpError::bad_request("Must provide key"));
        }
        "set" => TxnOp::Change(KvChange::Set { key, value, flags, cas: None }),
        "cas" => TxnOp::Change(KvChange::Set { key, value, flags, cas }),
        "delete" => TxnOp::Change(KvChange::Delete { key, cas: None }),
        "delete-cas" => TxnOp::Change(KvChange::Delete { key, cas }),
        "delete-tree" => TxnOp::Change(KvChange::DeletePrefix { prefix: key }),
        "lock" => TxnOp::Acquire(LockedWrite { key, value, flags, session: holder()? }),
        "unlock" => TxnOp::Release(LockedWrite { key, value, flags, session: holder()? }),
        "get" => TxnOp::Read { key, must_exist: true },
        "get-or-empty" => TxnOp::Read { key, must_exist: false },
        "get-tree" => TxnOp::ReadPrefix { prefix: key },
        "check-index" => TxnOp::CheckIndex { key, index: Index(index) },
        "check-session" => TxnOp::CheckSession { key, session: session_id(&session, style)? },
        "check-not-exists" => TxnOp::CheckAbsent { key },
        other => return Err(HttpError::bad_request(format!("unknown KV verb {other:?}"))),
    })
}

/// The permission that a step on keys needs. The results for a prefix are filtered by read permission.
fn required_permission(step: &TxnOp) -> Option<Permission<'_>> {
    let kind = Kind::Key;
    Some(match step {
        TxnOp::Change(KvChange::DeletePrefix { prefix }) => Permission::Prefix { kind, prefix, verb: Verb::Write },
        TxnOp::Change(KvChange::Set { key: name, .. } | KvChange::Delete { key: name, .. })
        | TxnOp::Acquire(LockedWrite { key: name, .. })
        | TxnOp::Release(LockedWrite { key: name, .. }) => Permission::Resource { kind, name, verb: Verb::Write },
        TxnOp::Read { key: name, .. }
        | TxnOp::CheckIndex { key: name, .. }
        | TxnOp::CheckSession { key: name, .. }
        | TxnOp::CheckAbsent { key: name } => Permission::Resource { kind, name, verb: Verb::Read },
        TxnOp::ReadPrefix { .. } => Permission::AnyResource { kind, verb: Verb::Read },
        TxnOp::External(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::Health;
    use serde_json::{Value, json};

    fn read(body: Value) -> Result<Vec<TxnOp>, HttpError> {
        let operations: Vec<consul_api::TxnOp> = read_body(body.to_string().as_bytes())?;
        operations.into_iter().map(|operation| key_step(operation.kv.expect("over a key"), Style::Native)).collect()
    }

    #[test]
    fn operations_are_read_as_clients_write_them() {
        let session = "7b5b3c5e-0000-4000-8000-000000000001";
        let write = |value: &[u8]| LockedWrite {
            key: "a".to_owned(),
            value: value.to_vec(),
            flags: 0,
            session: session_id(session, Style::Native).expect("a session"),
        };
        for (kv, expect) in [
            (json!({ "Verb": "lock", "Key": "a", "Value": "eA==", "Session": session }), TxnOp::Acquire(write(b"x"))),
            (
                json!({ "Verb": "unlock", "Key": "a", "Value": null, "Flags": 0, "Index": 0, "Session": session }),
                TxnOp::Release(write(b"")),
            ),
            (
                json!({ "Verb": "delete-cas", "Key": "a", "Index": 7 }),
                TxnOp::Change(KvChange::Delete { key: "a".to_owned(), cas: Some(Index(7)) }),
            ),
            (json!({ "Verb": "get-or-empty", "Key": "a" }), TxnOp::Read { key: "a".to_owned(), must_exist: false }),
        ] {
            let body = json!([{ "KV": kv, "Node": null, "Service": null, "Check": null }]);
            assert_eq!(read(body.clone()), Ok(vec![expect]), "{body}");
        }
    }

    #[test]
    fn checks_are_written_back_as_they_were_read() {
        let read = |verb: &str| {
            let check = json!({ "Node": "legacy", "CheckID": "up", "Status": "passing", "ModifyIndex": 7 });
            let body = json!({ "Verb": verb, "Check": check }).to_string();
            check_step(read_body(body.as_bytes()).expect("an operation"))
        };
        let Ok(ExternalOp::Change { change: ExternalChange::SetCheck(check), cas }) = read("cas") else {
            panic!("another step")
        };
        assert_eq!((check.check.id.as_str(), check.check.health, cas), ("up", Health::Passing, Some(Index(7))));
        let node = "legacy".to_owned();
        let id = "up".to_owned();
        assert_eq!(read("get"), Ok(ExternalOp::Get(ExternalId::Check { node: node.clone(), id: id.clone() })));
        let delete = ExternalOp::Change { change: ExternalChange::RemoveCheck { node, id }, cas: None };
        assert_eq!(read("delete"), Ok(delete));
        assert!(read("lock").is_err_and(|error| error.text().contains("\"lock\"")));
    }

    #[test]
    fn invalid_and_unsupported_operations_are_rejected() {
        let long = BASE64.encode(vec![0; KV_VALUE_BYTES_MAX + 1]);
        for (operation, word) in [
            (json!({ "KV": { "Verb": "set", "Key": "a", "Value": long } }), "is too large"),
            (json!({ "KV": { "Verb": "put", "Key": "a" } }), "\"put\""),
            (json!({ "KV": { "Verb": "set", "Key": "a", "Value": "?" } }), "base64"),
            (json!({ "KV": { "Verb": "lock", "Key": "a" } }), "session"),
        ] {
            let error = read(json!([operation])).expect_err(word);
            assert!(error.text().contains(word), "{error:?}");
        }
    }
}
