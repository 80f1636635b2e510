//! ACL tokens, policies and roles under Nomad's routes. Clients of Consul can use `acl/bootstrap`, too.

use super::answer::{Answer, HttpError, json, show};
use super::body::Whole;
use super::needs::denied;
use super::options::{EVERYWHERE, Options};
use super::store::cas;
use crate::auth::acl::{Principal, new_secret};
use crate::auth::task_identity::TaskIdentity;
use crate::clock;
use crate::raft::replica::ServerState;
use acl::{Ask, Kind, Verb};
use axum::extract::{Path, State};
use catalog::Catalog;
use http_util::{parse_duration, read_body};
use model::acl::{AclChange, AclPolicy, AclRole, AclToken, TaskScope};
use model::{AccessorId, Command, Index, RoleId, Table, Timestamp};
use nomad_api::rfc3339;
use serde::Deserialize;
use serde_json::{Value, json as json_value};
use std::collections::BTreeSet;
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

const READ: Ask<'_> = Ask::Thing { kind: Kind::Acl, name: "", verb: Verb::Read };

/// Creates the first management token. Whoever may request it could also create others, but this one is
/// available only once, so that two people who set up a cluster do not both believe they were first.
pub(super) async fn bootstrap(State(member): Shared, options: Options, body: Whole) -> Answer {
    let BootstrapBody { bootstrap_secret } = if body.is_empty() { BootstrapBody::default() } else { read_body(&body)? };
    member.read_barrier().await?;
    let done_at = member.snapshot().acl_bootstrapped_at();
    if done_at != Index(0) {
        let text = format!(
            "ACL bootstrap already done (reset index: {done_at}); `meshctl acl token create -type management`, as root on a \
             server, makes another management token"
        );
        return Err(HttpError::bad_request(text));
    }
    let secret = secret_for("BootstrapSecret", bootstrap_secret)?;
    let token = AclToken { is_global: true, ..new_token(&secret, "Bootstrap Token", true) };
    let accessor = token.accessor;
    let index = member.propose(Command::ChangeAcl(AclChange::Bootstrap(token))).await?.index;
    let catalog = member.snapshot();
    let mut answer = shown_token(&catalog, made(&catalog, accessor)?, &secret);
    // The same values under the names that Consul uses.
    answer["ID"] = json_value!(secret);
    answer["Description"] = json_value!("Bootstrap Token (Global Management)");
    Ok(json(&member, &options, index, &answer))
}

/// The secret of a new token. Clients that have chosen none send an empty one. One from elsewhere has the form of our
/// own, which nobody guesses.
fn secret_for(field: &str, text: String) -> Result<String, HttpError> {
    match text.parse::<AccessorId>() {
        _ if text.is_empty() => Ok(new_secret()),
        Ok(_) => Ok(text),
        Err(_) => Err(HttpError::bad_request(format!("{field}: it is no UUID"))),
    }
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct BootstrapBody {
    bootstrap_secret: String,
}

pub(super) fn new_token(secret: &str, name: &str, is_management: bool) -> AclToken {
    AclToken {
        accessor: AccessorId::from_random(clock::random_bits()),
        digest: pki::sha256(secret.as_bytes()),
        name: name.to_owned(),
        is_management,
        is_global: false,
        policies: BTreeSet::new(),
        roles: BTreeSet::new(),
        created_at: Timestamp::NEVER,
        expires_at: Timestamp::NEVER,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    }
}

/// A token as Nomad's clients send it, including fields they have read before.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct TokenBody {
    #[serde(rename = "AccessorID")]
    accessor: String,
    /// Taken for new tokens only, as in Consul; Nomad gives every token a secret of its own.
    #[serde(rename = "SecretID")]
    secret: String,
    name: String,
    #[serde(rename = "Type")]
    kind: String,
    policies: Option<Vec<String>>,
    roles: Option<Vec<RoleLink>>,
    global: bool,
    expiration_time: Option<String>,
    /// A duration, or a number of nanoseconds.
    #[serde(rename = "ExpirationTTL")]
    ttl: Option<Value>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct RoleLink {
    #[serde(rename = "ID")]
    id: String,
    name: String,
}

pub(super) async fn create_token(State(member): Shared, options: Options, body: Whole) -> Answer {
    let body: TokenBody = read_body(&body)?;
    if body.expiration_time.is_some() {
        return Err(HttpError::not_implemented("ExpirationTime is not built yet; give ExpirationTTL, such as \"8h\""));
    }
    let is_management = match body.kind.as_str() {
        "management" => true,
        "client" => false,
        other => return Err(HttpError::bad_request(format!("Type: `{other}` is neither client nor management"))),
    };
    member.read_barrier().await?;
    let secret = secret_for("SecretID", body.secret)?;
    let fresh = new_token(&secret, &body.name, is_management);
    let token = AclToken {
        accessor: match body.accessor.as_str() {
            "" => fresh.accessor,
            given => given.parse().map_err(|_| HttpError::bad_request("AccessorID: it is no UUID"))?,
        },
        is_global: body.global,
        expires_at: expiry(body.ttl.as_ref())?,
        roles: roles(&member.snapshot(), body.roles)?,
        policies: body.policies.unwrap_or_default().into_iter().collect(),
        ..fresh
    };
    let accessor = token.accessor;
    let index = member.propose(Command::ChangeAcl(AclChange::AddToken(token))).await?.index;
    let catalog = member.snapshot();
    Ok(json(&member, &options, index, &shown_token(&catalog, made(&catalog, accessor)?, &secret)))
}

fn expiry(ttl: Option<&Value>) -> Result<Timestamp, HttpError> {
    let length = match ttl {
        None | Some(Value::Null) => return Ok(Timestamp::NEVER),
        Some(Value::String(text)) if text.is_empty() => return Ok(Timestamp::NEVER),
        Some(Value::String(text)) => parse_duration(text),
        Some(value) => value.as_u64().map(std::time::Duration::from_nanos),
    };
    match length {
        Some(length) if length.is_zero() => Ok(Timestamp::NEVER),
        Some(length) => Ok(clock::now().plus(length)),
        None => Err(HttpError::bad_request("ExpirationTTL: it is no duration; write for example \"8h\"")),
    }
}

/// Resolves links to roles, by id or by name.
fn roles(catalog: &Catalog, links: Option<Vec<RoleLink>>) -> Result<BTreeSet<RoleId>, HttpError> {
    let find = |link: RoleLink| {
        let is_meant = |role: &&Arc<AclRole>| match link.id.is_empty() {
            true => role.name == link.name,
            false => role.id.to_string() == link.id,
        };
        let missing =
            || HttpError::bad_request(format!("Roles: there is no role {:?}", format!("{}{}", link.id, link.name)));
        catalog.acl_roles().find(is_meant).map(|role| role.id).ok_or_else(missing)
    };
    links.unwrap_or_default().into_iter().map(find).collect()
}

pub(super) async fn edit_token(
    State(member): Shared,
    Path(accessor): Path<String>,
    options: Options,
    body: Whole,
) -> Answer {
    let body: TokenBody = read_body(&body)?;
    member.read_barrier().await?;
    let catalog = member.snapshot();
    let known = find_token(&catalog, &accessor)?;
    let kind = if known.is_management { "management" } else { "client" };
    if !matches!(body.kind.as_str(), "") && body.kind != kind {
        return Err(HttpError::bad_request(format!("Type: this is a {kind} token and stays one; create another")));
    }
    let change = AclChange::UpdateToken {
        accessor: known.accessor,
        name: body.name,
        policies: body.policies.unwrap_or_default().into_iter().collect(),
        roles: roles(&catalog, body.roles)?,
    };
    let accessor = known.accessor;
    let index = member.propose(Command::ChangeAcl(change).with_cas(cas(&options)?)).await?.index;
    let catalog = member.snapshot();
    Ok(json(&member, &options, index, &shown_token(&catalog, made(&catalog, accessor)?, "")))
}

pub(super) async fn delete_token(State(member): Shared, Path(accessor): Path<String>, options: Options) -> Answer {
    member.read_barrier().await?;
    let accessor = find_token(&member.snapshot(), &accessor)?.accessor;
    let index = member.propose(Command::ChangeAcl(AclChange::DeleteTokens(vec![accessor]))).await?.index;
    Ok(json(&member, &options, index, &Value::Null))
}

pub(super) async fn token(State(member): Shared, Path(accessor): Path<String>, options: Options) -> Answer {
    show(&member, &options, &[Table::Access], |catalog| Ok(shown_token(catalog, find_token(catalog, &accessor)?, "")))
        .await
}

pub(super) async fn tokens(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Access], |catalog| {
        let wanted = catalog.acl_tokens().filter(|token| options.admits(&token.accessor.to_string()));
        Ok(wanted.map(|token| shown_token(catalog, token, "")).collect::<Vec<_>>())
    })
    .await
}

/// Shows the token that was used for the request.
pub(super) async fn own_token(State(member): Shared, options: Options) -> Answer {
    let catalog = member.snapshot();
    let answer = match &options.caller.principal {
        Principal::Token(token) => shown_token(&catalog, token, ""),
        Principal::Task(task) => shown_identity(&catalog, task),
        Principal::Root => json_value!({
            "AccessorID": "",
            "SecretID": "",
            "Name": "root of this machine",
            "Type": "management",
            "Policies": null,
            "Roles": null,
        }),
        Principal::Anonymous => return Err(denied(&options.caller, "a token of its own")),
        Principal::Unrestricted => return Err(HttpError::bad_request("ACL support disabled")),
    };
    Ok(json(&member, &options, catalog.table_index(Table::Access), &answer))
}

fn find_token<'a>(catalog: &'a Catalog, accessor: &str) -> Result<&'a Arc<AclToken>, HttpError> {
    let found = accessor.parse().ok().and_then(|accessor| catalog.acl_token(accessor));
    found.ok_or_else(|| HttpError::not_found("ACL token not found"))
}

fn made(catalog: &Catalog, accessor: AccessorId) -> Result<&Arc<AclToken>, HttpError> {
    catalog.acl_token(accessor).ok_or_else(|| HttpError::internal("the token has been deleted already"))
}

/// Renders a token. `secret` is known only when the token has just been created.
pub(super) fn shown_token(catalog: &Catalog, token: &AclToken, secret: &str) -> Value {
    let role = |id: &RoleId| {
        let name = catalog.acl_role(*id).map_or("", |role| role.name.as_str());
        json_value!({ "ID": id.to_string(), "Name": name })
    };
    let roles: Vec<Value> = token.roles.iter().map(role).collect();
    json_value!({
        "AccessorID": token.accessor.to_string(),
        "SecretID": secret,
        "Name": token.name,
        "Type": if token.is_management { "management" } else { "client" },
        "Policies": (!token.is_management).then_some(&token.policies),
        "Roles": (!roles.is_empty()).then_some(roles),
        "Global": token.is_global,
        "CreateTime": rfc3339(token.created_at),
        "ExpirationTime": (token.expires_at != Timestamp::NEVER).then(|| rfc3339(token.expires_at)),
        "CreateIndex": token.created_at_index.0,
        "ModifyIndex": token.modified_at_index.0,
    })
}

/// A task's identity, with the fields of a token.
fn shown_identity(catalog: &Catalog, identity: &TaskIdentity) -> Value {
    let TaskScope { namespace, job, group, task } = &identity.task;
    let policies: Vec<&str> = identity.policies(catalog).map(|policy| policy.name.as_str()).collect();
    json_value!({
        "AccessorID": "",
        "SecretID": "",
        "Name": format!("task {task} of allocation {}", identity.alloc_id),
        "Type": "client",
        "Policies": policies,
        "Roles": null,
        "Global": false,
        "CreateTime": rfc3339(identity.issued_at),
        "ExpirationTime": (identity.expires_at != Timestamp::NEVER).then(|| rfc3339(identity.expires_at)),
        "CreateIndex": 0,
        "ModifyIndex": 0,
        "Task": { "Namespace": namespace, "JobID": job, "Group": group, "Task": task },
    })
}

/// Whether the caller may see the policy. Everybody may see their own.
fn sees_policy(catalog: &Catalog, options: &Options, name: &str) -> bool {
    options.caller.policies(catalog).contains(name) || options.may(READ)
}

fn sees_role(options: &Options, id: RoleId) -> bool {
    options.caller.token().is_some_and(|token| token.roles.contains(&id)) || options.may(READ)
}

fn shows_something(options: &Options) -> Result<(), HttpError> {
    match options.caller.principal {
        Principal::Anonymous => Err(denied(&options.caller, "'acl:read'")),
        _ => Ok(()),
    }
}

pub(super) async fn policies(State(member): Shared, options: Options) -> Answer {
    shows_something(&options)?;
    show(&member, &options, &[Table::Access], |catalog| {
        let seen =
            |policy: &&Arc<AclPolicy>| options.admits(&policy.name) && sees_policy(catalog, &options, &policy.name);
        Ok(catalog.acl_policies().filter(seen).map(|policy| shown_policy(policy, false)).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn policy(State(member): Shared, Path(name): Path<String>, options: Options) -> Answer {
    show(&member, &options, &[Table::Access], |catalog| {
        if !sees_policy(catalog, &options, &name) {
            return Err(denied(&options.caller, "'acl:read'"));
        }
        let found = catalog.acl_policy(&name).ok_or_else(|| HttpError::not_found("ACL policy not found"))?;
        Ok(shown_policy(found, true))
    })
    .await
}

pub(super) fn shown_policy(policy: &AclPolicy, with_rules: bool) -> Value {
    let mut shown = json_value!({
        "Name": policy.name,
        "Description": policy.description,
        "CreateIndex": policy.created_at_index.0,
        "ModifyIndex": policy.modified_at_index.0,
    });
    if with_rules {
        shown["Rules"] = json_value!(policy.rules);
        shown["JobACL"] = json_value!(policy.tasks.as_ref().map(shown_tasks));
    }
    shown
}

fn shown_tasks(TaskScope { namespace, job, group, task }: &TaskScope) -> Value {
    json_value!({ "Namespace": namespace, "JobID": job, "Group": group, "Task": task })
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct PolicyBody {
    name: String,
    description: String,
    rules: String,
    #[serde(rename = "JobACL")]
    tasks: Option<JobAcl>,
}

/// The tasks that have the policy. An empty field stands for all.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct JobAcl {
    namespace: String,
    #[serde(rename = "JobID")]
    job: String,
    group: Option<String>,
    task: Option<String>,
}

impl JobAcl {
    /// `None` if nothing is named, as Nomad's clients send it for other policies.
    fn scope(self) -> Result<Option<TaskScope>, HttpError> {
        let (namespace, job) = (self.namespace, self.job);
        let [group, task] = [self.group, self.task].map(Option::unwrap_or_default);
        let advice = |field: &str, missing: &str| {
            Err(HttpError::bad_request(format!("JobACL.{field}: give its {missing} as well")))
        };
        match [&namespace, &job, &group, &task].map(|part| !part.is_empty()) {
            [false, false, false, false] => Ok(None),
            [false, ..] => advice("Namespace", "name"),
            [_, false, true, _] | [_, false, _, true] => advice("Group", "JobID"),
            [_, _, false, true] => advice("Task", "Group"),
            _ if namespace == EVERYWHERE => {
                Err(HttpError::bad_request("JobACL.Namespace: name one; for others, create another policy"))
            }
            _ => Ok(Some(TaskScope { namespace, job, group, task })),
        }
    }
}

pub(super) async fn set_policy(
    State(member): Shared,
    Path(name): Path<String>,
    options: Options,
    body: Whole,
) -> Answer {
    let body: PolicyBody = read_body(&body)?;
    if !body.name.is_empty() && body.name != name {
        return Err(HttpError::bad_request("Name: it is not the name of the request"));
    }
    let tasks = body.tasks.map(JobAcl::scope).transpose()?.flatten();
    if tasks.is_some() && name == AclPolicy::ANONYMOUS {
        return Err(HttpError::bad_request("JobACL: the policy `anonymous` is for requests without a token"));
    }
    if body.rules.trim().is_empty() {
        return Err(HttpError::bad_request("Rules: there are none; `meshctl acl policy delete` takes a policy away"));
    }
    acl::read(&body.rules).map_err(|refusal| HttpError::bad_request(format!("Rules: {refusal}")))?;
    let policy = AclPolicy {
        name,
        description: body.description,
        rules: body.rules,
        tasks,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    };
    let index = member.propose(Command::ChangeAcl(AclChange::SetPolicy(policy)).with_cas(cas(&options)?)).await?.index;
    Ok(json(&member, &options, index, &Value::Null))
}

pub(super) async fn delete_policy(State(member): Shared, Path(name): Path<String>, options: Options) -> Answer {
    member.read_barrier().await?;
    if member.snapshot().acl_policy(&name).is_none() {
        return Err(HttpError::not_found("ACL policy not found"));
    }
    let index =
        member.propose(Command::ChangeAcl(AclChange::DeletePolicy { name }).with_cas(cas(&options)?)).await?.index;
    Ok(json(&member, &options, index, &Value::Null))
}

pub(super) async fn list_roles(State(member): Shared, options: Options) -> Answer {
    shows_something(&options)?;
    show(&member, &options, &[Table::Access], |catalog| {
        let seen = |role: &&Arc<AclRole>| options.admits(&role.id.to_string()) && sees_role(&options, role.id);
        Ok(catalog.acl_roles().filter(seen).map(|role| shown_role(role)).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn role(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    show_role(&member, &options, |role| role.id.to_string() == id).await
}

pub(super) async fn role_named(State(member): Shared, Path(name): Path<String>, options: Options) -> Answer {
    show_role(&member, &options, |role| role.name == name).await
}

async fn show_role(member: &ServerState, options: &Options, is_meant: impl Fn(&AclRole) -> bool) -> Answer {
    show(member, options, &[Table::Access], |catalog| {
        let found = catalog.acl_roles().find(|role| is_meant(role));
        match found.filter(|role| sees_role(options, role.id)) {
            Some(role) => Ok(shown_role(role)),
            None if options.may(READ) => Err(HttpError::not_found("ACL role not found")),
            None => Err(denied(&options.caller, "'acl:read'")),
        }
    })
    .await
}

pub(super) fn shown_role(role: &AclRole) -> Value {
    let policies: Vec<Value> = role.policies.iter().map(|name| json_value!({ "Name": name })).collect();
    json_value!({
        "ID": role.id.to_string(),
        "Name": role.name,
        "Description": role.description,
        "Policies": policies,
        "CreateIndex": role.created_at_index.0,
        "ModifyIndex": role.modified_at_index.0,
    })
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct RoleBody {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    description: String,
    policies: Vec<PolicyLink>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PolicyLink {
    name: String,
}

pub(super) async fn create_role(State(member): Shared, options: Options, body: Whole) -> Answer {
    put_role(&member, &options, RoleId::from_random(clock::random_bits()), read_body(&body)?).await
}

pub(super) async fn edit_role(State(member): Shared, Path(id): Path<String>, options: Options, body: Whole) -> Answer {
    let body: RoleBody = read_body(&body)?;
    if !body.id.is_empty() && body.id != id {
        return Err(HttpError::bad_request("ID: it is not the id of the request"));
    }
    let id = known_role(&member, &id).await?;
    put_role(&member, &options, id, body).await
}

async fn put_role(member: &ServerState, options: &Options, id: RoleId, body: RoleBody) -> Answer {
    let role = AclRole {
        id,
        name: body.name,
        description: body.description,
        policies: body.policies.into_iter().map(|link| link.name).collect(),
        created_at_index: Index(0),
        modified_at_index: Index(0),
    };
    let index = member.propose(Command::ChangeAcl(AclChange::SetRole(role)).with_cas(cas(options)?)).await?.index;
    let catalog = member.snapshot();
    let role = catalog.acl_role(id).ok_or_else(|| HttpError::internal("the role has been deleted already"))?;
    Ok(json(member, options, index, &shown_role(role)))
}

pub(super) async fn delete_role(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    let id = known_role(&member, &id).await?;
    let index = member.propose(Command::ChangeAcl(AclChange::DeleteRole { id }).with_cas(cas(&options)?)).await?.index;
    Ok(json(&member, &options, index, &Value::Null))
}

async fn known_role(member: &ServerState, id: &str) -> Result<RoleId, HttpError> {
    member.read_barrier().await?;
    let catalog = member.snapshot();
    let found = id.parse().ok().and_then(|id| catalog.acl_role(id));
    found.map(|role| role.id).ok_or_else(|| HttpError::not_found("ACL role not found"))
}
