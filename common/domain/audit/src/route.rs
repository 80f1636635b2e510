//! What a request's route and URL say about it. Only what is listed here enters a line: the names in a path, some
//! parameters of the query, and for some routes the names in the body.

use crate::{Entry, Kind};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde_json::Value;
use std::borrow::Cow;

/// The servers' routes that stand for several of an agent's.
const ALLOC_PROXY: &str = "/v1/client/allocation/{id}/{*rest}";
const FILES_PROXY: &str = "/v1/client/fs/{verb}/{id}";

/// The parameters that say what a request is about, and that hold no secret or value.
const PARAMETERS: [&str; 19] = [
    "action",
    "address",
    "allocID",
    "cas",
    "destination",
    "enable",
    "force",
    "id",
    "lock-acquire",
    "lock-release",
    "node",
    "node_id",
    "path",
    "port",
    "purge",
    "recurse",
    "source",
    "task",
    "user",
];
/// How much is kept of an ID that may be a secret.
const SHORT_ID_BYTES: usize = 8;
const UUID_BYTES: usize = 36;

/// Classifies a request. `route` is the pattern that its `path` has matched.
pub fn kind(method: &str, route: &str, path: &str) -> Kind {
    let route = specific(route, path);
    let Some(route) = route.strip_prefix("/v1/mesh/consul/").or_else(|| route.strip_prefix("/v1/")) else {
        return Kind::Read;
    };
    match route {
        "client/allocation/{id}/exec" | "job/{id}/action" => Kind::Exec,
        "client/allocation/{id}/exec-as" | "client/allocation/{id}/port-forward" => Kind::Exec,
        "mesh/image-digest" => Kind::Read,
        "client/allocation/{id}/gc" | "client/gc" => Kind::Write,
        "acl/login" | "acl/logout" | "acl/token/onetime/exchange" => Kind::Login,
        _ if route.starts_with("acl/oidc/") => Kind::Login,
        _ if matches!(method, "GET" | "HEAD") && reveals_secret(route) => Kind::SecretRead,
        _ if matches!(method, "GET" | "HEAD" | "OPTIONS") || changes_nothing(route) || is_heartbeat(route) => {
            Kind::Read
        }
        _ => Kind::Write,
    }
}

/// Whether a request is of interest only if it fails: the start of a login, which anybody may repeat.
pub fn is_preliminary(route: &str) -> bool {
    route.ends_with("/acl/oidc/auth-url")
}

/// An entry with what the URL says. `target` is the path with the query.
pub fn describe(kind: Kind, method: &str, route: &str, target: &str) -> Entry {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let route = specific(route, path);
    let object = object_in_path(&route, path);
    let mut entry = Entry { kind, method: method.to_owned(), route: route.into_owned(), object, ..Entry::default() };
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let name = decode(name);
        let value = || decode(&value.replace('+', " ")).into_owned();
        if name == "namespace" {
            entry.namespace = value();
        } else if PARAMETERS.contains(&&*name) {
            let separator = if entry.parameters.is_empty() { "" } else { " " };
            let mut value = value();
            crate::entry::clip(&mut value, 128);
            entry.parameters.extend([separator, &name, if value.is_empty() { "" } else { "=" }, &value]);
        }
    }
    entry
}

/// For a request that has matched no route. It keeps only the first word of the path, as the rest could be anything.
pub fn describe_unrouted(method: &str, path: &str) -> Entry {
    let kind = if matches!(method, "GET" | "HEAD") { Kind::Read } else { Kind::Write };
    Entry { kind, method: method.to_owned(), route: area(path), ..Entry::default() }
}

fn area(path: &str) -> String {
    if let Some(rest) = path.strip_prefix("/v1/")
        && let Some(word) = rest.split('/').next()
        && word.len() <= 16
        && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
    {
        return format!("/v1/{word}*");
    }
    "/*".to_owned()
}

/// Whether the route's object is named in the body, as [`BodyNames`] reads it.
pub fn has_object_in_body(route: &str) -> bool {
    let route = route.strip_prefix("/v1/mesh/consul/").or_else(|| route.strip_prefix("/v1/")).unwrap_or_default();
    matches!(
        route,
        "acl/auth-method"
            | "acl/binding-rule"
            | "acl/policy"
            | "acl/role"
            | "acl/token"
            | "agent/check/register"
            | "agent/service/register"
            | "catalog/deregister"
            | "catalog/register"
            | "config"
            | "connect/intentions"
            | "mesh/mtls/audit"
            | "mesh/mtls/mode"
            | "mesh/mtls/revocation"
            | "namespace"
            | "node/pools"
            | "query"
            | "quota"
            | "session/create"
            | "volume/host/create"
            | "volume/host/register"
    )
}

/// The fields of request bodies that name an object.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct BodyNames {
    kind: String,
    node: String,
    name: String,
    auth_method: String,
    source_name: String,
    destination_name: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    #[serde(rename = "CheckID")]
    check_id: String,
    volume: Option<Box<BodyNames>>,
    description: String,
    // The service mesh's settings. Other bodies have fields of these names with other types.
    scope: Value,
    mode: Value,
    audit: Value,
    closes_revoked: Value,
}

impl BodyNames {
    pub fn object(self) -> String {
        if let Some(volume) = self.volume {
            return volume.name;
        }
        let mesh_setting = self.mesh_setting();
        let names = [self.kind, self.node, self.name, self.auth_method, self.source_name, self.destination_name];
        let names: Vec<String> =
            names.into_iter().chain([self.service_id, self.check_id]).filter(|name| !name.is_empty()).collect();
        // Consul's tokens have no other name.
        if names.is_empty() { mesh_setting.unwrap_or(self.description) } else { names.join("/") }
    }

    /// For example `mode=strict` for the cluster, or `prod/db mode=off`.
    fn mesh_setting(&self) -> Option<String> {
        let mode = self.mode.as_str().map(|mode| format!("mode={mode}"));
        let audit = self.audit.as_str().map(|audit| format!("audit={audit}"));
        let closes = self.closes_revoked.as_bool().map(|closes| format!("closes_revoked={closes}"));
        let setting = mode.or(audit).or(closes)?;
        let scope: Vec<&str> = ["Namespace", "Service"].iter().filter_map(|key| self.scope[key].as_str()).collect();
        Some(if scope.is_empty() { setting } else { format!("{} {setting}", scope.join("/")) })
    }
}

/// The object of a request that creates a token. The accessor comes first, where no name can imitate or cut it.
pub fn with_new_token(object: &str, accessor: &str) -> String {
    let short = &accessor[..accessor.floor_char_boundary(SHORT_ID_BYTES)];
    if object.is_empty() { short.to_owned() } else { format!("{short}/{object}") }
}

fn reveals_secret(route: &str) -> bool {
    let areas = ["var/", "var-history/", "acl/auth-method/", "agent/connect/ca/leaf/"];
    let routes = [
        "acl/token/{accessor}",
        "acl/tokens",
        "client/fs/cat/{id}",
        "client/fs/readat/{id}",
        "client/fs/stream/{id}",
        "operator/snapshot",
        "snapshot",
    ];
    routes.contains(&route) || areas.iter().any(|area| route.starts_with(area))
}

/// Reads that need a body, and so another method than GET.
fn changes_nothing(route: &str) -> bool {
    matches!(
        route,
        "acl/templated-policy/preview/{*name}"
            | "agent/connect/authorize"
            | "discovery-chain/{name}"
            | "internal/acl/authorize"
            | "job/{id}/plan"
            | "jobs/parse"
            | "jobs/statuses"
            | "mesh/snapshot/plan"
            | "search"
            | "search/fuzzy"
            | "validate/job"
    )
}

/// Programs repeat these every few seconds.
fn is_heartbeat(route: &str) -> bool {
    matches!(
        route,
        "agent/check/fail/{id}"
            | "agent/check/pass/{id}"
            | "agent/check/update/{id}"
            | "agent/check/warn/{id}"
            | "client/allocation/{id}/check/{service}/{check}"
            | "coordinate/update"
            | "session/renew/{id}"
    )
}

/// The agent's route, for a request that a server passes on to one.
fn specific<'a>(route: &'a str, path: &str) -> Cow<'a, str> {
    let segment = |position: usize| decode(path.split('/').nth(position).unwrap_or_default());
    match route {
        ALLOC_PROXY => match &*segment(5) {
            "check" => "/v1/client/allocation/{id}/check/{service}/{check}".into(),
            verb @ ("exec" | "exec-as" | "gc" | "port-forward" | "queue-restart" | "restart" | "signal" | "stats") => {
                format!("/v1/client/allocation/{{id}}/{verb}").into()
            }
            _ => route.into(),
        },
        FILES_PROXY => match &*segment(4) {
            verb @ ("cat" | "logs" | "ls" | "readat" | "stat" | "stream") => {
                format!("/v1/client/fs/{verb}/{{id}}").into()
            }
            _ => route.into(),
        },
        _ => route.into(),
    }
}

/// The path's parameters, separated by slashes.
fn object_in_path(route: &str, path: &str) -> String {
    let mut object = String::new();
    let mut rest = path;
    for pattern in route.split('/') {
        let (segment, later) =
            if pattern.starts_with("{*") { (rest, "") } else { rest.split_once('/').unwrap_or((rest, "")) };
        if pattern.starts_with('{') {
            object.extend([if object.is_empty() { "" } else { "/" }, &decode(segment)]);
        }
        rest = later;
    }
    // People mistake a token's secret for its accessor. Whoever knows a query's ID can execute it with its token.
    if route.contains("/acl/token/{") || route.starts_with("/v1/query/") && object.len() == UUID_BYTES {
        let kept = if object.len() == UUID_BYTES { object.floor_char_boundary(SHORT_ID_BYTES) } else { 0 };
        object.truncate(kept);
    }
    object
}

fn decode(text: &str) -> Cow<'_, str> {
    percent_decode_str(text).decode_utf8_lossy()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_way_into_a_task_counts_as_exec_when_a_server_passes_it_on() {
        for verb in ["exec", "exec-as", "port-forward"] {
            assert_eq!(kind("GET", ALLOC_PROXY, &format!("/v1/client/allocation/a1/{verb}")), Kind::Exec, "{verb}");
        }
    }

    #[test]
    fn a_change_of_the_mesh_names_its_scope_and_its_value() {
        let object = |body| serde_json::from_str::<BodyNames>(body).unwrap().object();
        assert!(has_object_in_body("/v1/mesh/mtls/mode"));
        assert_eq!(object(r#"{"Mode": "strict"}"#), "mode=strict");
        assert_eq!(object(r#"{"Mode": "off", "Scope": {"Namespace": "prod", "Service": "db"}}"#), "prod/db mode=off");
        assert_eq!(object(r#"{"Kind": "service-defaults", "Name": "db", "Mode": "direct"}"#), "service-defaults/db");
    }
}
