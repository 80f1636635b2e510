//! Query parameters shared by most routes, and blocking queries.

use crate::request::denial::permission_denied;
use crate::request::identifiers::{Name, NamespaceName};
use acl::{Capability, Permission};
use axum::extract::{FromRequestParts, Query};
use axum::http::Method;
use axum::http::request::Parts;
use catalog::Catalog;
use cluster_state::{Table, Variable};
use http_util::HttpError;
use http_util::{Filter, WAIT_MAX, parse_bool, parse_duration};
use model::{Index, JobId};
use server::ServerState;
use server::auth::acl::Caller;
use server::raft::api_index;
use server::state::watch::Topic;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Used instead of a namespace's name to mean all namespaces.
pub const ALL_NAMESPACES: &str = "*";
const WAIT_DEFAULT: Duration = Duration::from_secs(300);

/// Boolean parameters, in the notation of Go clients.
const BOOLEANS: [&str; 19] = [
    "reverse",
    "resources",
    "os",
    "meta",
    "no_shutdown_delay",
    "purge",
    "follow",
    "plain",
    "stale",
    "force",
    "include_children",
    "passing",
    "wan",
    "diff",
    "diffs",
    "scores",
    "full",
    "jobs",
    "tty",
];

/// Unsupported parameters of Consul's API. They are rejected, because ignoring them would give wrong results.
const UNSUPPORTED_CONSUL_PARAMETERS: [&str; 4] = ["ns", "partition", "peer", "sg"];

pub struct QueryOptions {
    /// Block until the index is greater than this.
    index: u64,
    wait: Duration,
    stale: bool,
    pub pretty: bool,
    /// Whether to behave as Nomad and Consul do where that could break programs written for meshctl.
    pub compatibility_mode: bool,
    pub caller: Arc<Caller>,
    pub filter: Option<Filter>,
    /// Maximum number of rows per page.
    pub per_page: Option<usize>,
    namespace: NamespaceName,
    parameters: Parameters,
}

/// The parameters in their order. The last occurrence of a name wins. A vector is smaller than a map, which matters
/// with thousands of blocking queries.
struct Parameters(Vec<(String, String)>);

impl Parameters {
    fn get(&self, name: &str) -> Option<&String> {
        self.0.iter().rfind(|(known, _)| known == name).map(|(_, value)| value)
    }

    fn is_set(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| parse_bool(value) != Some(false))
    }
}

impl FromRequestParts<Arc<ServerState>> for QueryOptions {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, state: &Arc<ServerState>) -> Result<Self, HttpError> {
        let query = Query::<Vec<(String, String)>>::from_request_parts(parts, state).await;
        let Query(pairs) = query.map_err(|error| HttpError::bad_request(error.body_text()))?;
        let caller = parts.extensions.get().cloned().unwrap_or_else(|| Arc::new(Caller::anonymous()));
        let mut options = Self::parse(Parameters(pairs), caller)?;
        options.compatibility_mode = state.compatibility_mode();

        // Writes are neither filtered nor blocked: a write takes effect whatever the filter selects, and tokens are
        // rechecked only while reads block.
        if parts.method != Method::GET {
            options.index = 0;
            // This route is a read that has a body only to name jobs.
            if parts.uri.path() != "/v1/jobs/statuses" {
                options.filter = None;
            }
        }
        Ok(options)
    }
}

impl QueryOptions {
    fn parse(parameters: Parameters, caller: Arc<Caller>) -> Result<Self, HttpError> {
        // Reject malformed booleans here, because `is_true` and `is_set` cannot report an error.
        for name in BOOLEANS {
            if let Some(value) = parameters.get(name).filter(|value| !value.is_empty() && parse_bool(value).is_none()) {
                return Err(HttpError::bad_request(format!("invalid {name} `{value}`: expected true or false")));
            }
        }

        let non_empty = |name: &str| parameters.get(name).filter(|text| !text.is_empty());
        let index = match non_empty("index") {
            Some(text) => text.parse().map_err(|_| HttpError::bad_request(format!("Invalid index `{text}`")))?,
            None => 0,
        };
        let wait = match non_empty("wait") {
            Some(text) => parse_duration(text).ok_or_else(|| {
                HttpError::bad_request(format!("Invalid wait time `{text}`: expected a duration such as 30s"))
            })?,
            None => WAIT_DEFAULT,
        };
        let stale = parameters.is_set("stale");
        let pretty = parameters.is_set("pretty");
        let namespace = NamespaceName::parse(non_empty("namespace").map_or("", String::as_str))?;
        let filter = non_empty("filter").map(|text| Filter::parse(text)).transpose()?;
        let per_page = match non_empty("per_page") {
            Some(text) => text.parse().map_err(|_| {
                HttpError::bad_request(format!("invalid per_page `{text}`: expected a non-negative integer"))
            })?,
            None => 0,
        };

        Ok(Self {
            index,
            wait: wait.min(WAIT_MAX),
            stale,
            pretty,
            compatibility_mode: false,
            caller,
            filter,
            per_page: (per_page > 0).then_some(per_page),
            namespace,
            parameters,
        })
    }

    /// Whether this server may respond from its own state without confirming that it is current.
    pub fn is_stale(&self) -> bool {
        self.stale
    }

    /// The value of a parameter; `None` if it is missing or empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.parameters.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Whether the parameter is present, with or without a value.
    pub fn has(&self, name: &str) -> bool {
        self.parameters.get(name).is_some()
    }

    /// Whether a flag is present, without a value or with one that is not false.
    pub fn is_set(&self, name: &str) -> bool {
        self.parameters.is_set(name)
    }

    pub fn is_true(&self, name: &str) -> bool {
        self.get(name).and_then(parse_bool) == Some(true)
    }

    /// The requested namespace, which for lists may be [`ALL_NAMESPACES`].
    pub fn namespace(&self) -> &str {
        self.namespace.as_str()
    }

    pub fn namespace_name(&self) -> &NamespaceName {
        &self.namespace
    }

    pub fn job_id(&self, name: &Name) -> JobId {
        self.namespace.job_id(name)
    }

    /// The catalog's name for a service or volume in the requested namespace.
    pub fn key(&self, name: &Name) -> String {
        self.namespace.key(name)
    }

    pub fn find_variable<'a>(&self, catalog: &'a Catalog, path: &Name) -> Option<&'a Arc<Variable>> {
        self.namespace.find_variable(catalog, path)
    }

    /// The namespaces that a list covers: the requested one, or all in which the caller has the capability.
    pub fn namespace_scope<'a>(
        &'a self,
        catalog: &Catalog,
        capability: Capability,
    ) -> Result<NamespaceScope<'a>, HttpError> {
        let only = Some(self.namespace()).filter(|name| *name != ALL_NAMESPACES);
        self.check_namespace(catalog)?;
        Ok(NamespaceScope { only, caller: &self.caller, capability })
    }

    /// Fails for a list of an unknown namespace, which in compatibility mode is empty instead.
    pub fn check_namespace(&self, catalog: &Catalog) -> Result<(), HttpError> {
        if self.compatibility_mode || self.namespace() == ALL_NAMESPACES {
            return Ok(());
        }
        catalog.namespaces().check_exists(self.namespace()).map_err(|error| HttpError::not_found(error.to_string()))
    }

    /// Fails if a request to Consul's API has a parameter that is not supported.
    pub fn check_consul_parameters(&self) -> Result<(), HttpError> {
        match UNSUPPORTED_CONSUL_PARAMETERS.iter().find(|name| self.get(name).is_some()) {
            Some(name) => {
                Err(HttpError::not_implemented(format!("the parameter `{name}` is not supported yet; omit it")))
            }
            None => Ok(()),
        }
    }

    /// A boolean parameter that is true unless the request says otherwise.
    pub fn is_true_by_default(&self, name: &str) -> Result<bool, HttpError> {
        let invalid = |text| HttpError::bad_request(format!("invalid {name} `{text}`: expected true or false"));
        self.get(name).map_or(Ok(true), |text| parse_bool(text).ok_or_else(|| invalid(text)))
    }

    /// The index for a response's header. Nomad reports 0 for a table that was never written, and a client that sends
    /// it back is answered at once, again and again. So only requests that show no intent to block get 0.
    pub fn header_index(&self, index: Index) -> u64 {
        let may_be_zero = self.compatibility_mode && !self.has("index") && !self.has("wait");
        if may_be_zero { index.0 } else { api_index(index) }
    }

    /// Whether `text` starts with the requested `?prefix`.
    pub fn matches_prefix(&self, text: &str) -> bool {
        self.get("prefix").is_none_or(|prefix| text.starts_with(prefix))
    }

    /// Whether the caller has this permission.
    pub fn may(&self, permission: Permission<'_>) -> bool {
        self.caller.may(permission)
    }

    /// Requires a permission that only the handler can determine. All others are checked by
    /// the `authz` middleware.
    pub fn require(&self, permission: Permission<'_>) -> Result<(), HttpError> {
        if self.may(permission) { Ok(()) } else { Err(permission_denied(&self.caller, &permission.to_string())) }
    }

    /// Returns the catalog to respond from. It includes all writes before the request, unless `?stale` is set, and is
    /// newer than `?index`, unless the wait timed out.
    pub async fn wait_for_tables(&self, state: &ServerState, tables: &[Table]) -> Result<Catalog, HttpError> {
        let topics = tables.iter().copied().map(Topic::Table).collect();
        self.wait_for_index(state, topics, &|catalog| max_index(catalog, tables)).await
    }

    /// Like [`QueryOptions::wait_for_tables`], for data with its own index, which changes only when one of `topics`
    /// does.
    pub async fn wait_for_index(
        &self,
        state: &ServerState,
        topics: Vec<Topic>,
        index: &(dyn Fn(&Catalog) -> Index + Sync),
    ) -> Result<Catalog, HttpError> {
        if !self.stale {
            state.read_barrier().await?;
        }

        // After a recovery the log may end before an index that the client has seen. Waiting for it
        // would be pointless.
        let is_index_from_lost_log = !self.stale && self.index > api_index(state.snapshot().index());
        // Index 0 means not to wait.
        let is_immediate = self.index == 0 || is_index_from_lost_log;
        // A wait may take minutes, so do not keep an old catalog in memory, nor reserve space for one.
        let ready = || Some(state.snapshot()).filter(|catalog| is_immediate || api_index(index(catalog)) > self.index);
        if let Some(catalog) = ready() {
            return Ok(catalog);
        }

        // Subscribe before checking again, so that a change since the check above is not missed.
        let watch = state.watches().subscribe(topics);
        let deadline = Instant::now() + self.wait;
        loop {
            if let Some(catalog) = ready() {
                return Ok(catalog);
            }
            if tokio::time::timeout_at(deadline, watch.changed()).await.is_err() {
                return Ok(state.snapshot());
            }
        }
    }
}

/// The namespaces covered by a list.
#[derive(Clone, Copy)]
pub struct NamespaceScope<'a> {
    only: Option<&'a str>,
    caller: &'a Caller,
    capability: Capability,
}

impl NamespaceScope<'_> {
    pub fn contains(&self, namespace: &str) -> bool {
        match self.only {
            Some(only) => only == namespace,
            None => self.caller.may(Permission::Namespace { namespace, capability: self.capability }),
        }
    }
}

/// The index at which any of the tables last changed.
pub fn max_index(catalog: &Catalog, tables: &[Table]) -> Index {
    tables.iter().map(|table| catalog.table_index(*table)).max().unwrap_or_default()
}

/// The `?cas` index of a check-and-set write.
pub fn cas(options: &QueryOptions) -> Result<Option<Index>, HttpError> {
    condition(options, "cas")?;
    Ok(number(options, "cas")?.map(Index))
}

/// Returns a parameter that makes a write conditional. An empty value is an error, because it is
/// probably an unset variable in a script, and the write must not become unconditional.
pub fn condition<'a>(options: &'a QueryOptions, name: &str) -> Result<Option<&'a str>, HttpError> {
    match options.get(name) {
        None if options.has(name) => {
            Err(HttpError::bad_request(format!("{name} must not be empty; set a value or remove the parameter")))
        }
        found => Ok(found),
    }
}

pub fn number(options: &QueryOptions, name: &str) -> Result<Option<u64>, HttpError> {
    let invalid =
        |text: &str| HttpError::bad_request(format!("invalid {name} `{text}`: expected a non-negative integer"));
    options.get(name).map(|text| text.parse().map_err(|_| invalid(text))).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocking_clients_never_get_index_zero() {
        let index = |compatibility_mode, name: &str| {
            let parameters = Parameters(vec![(name.to_owned(), "0".to_owned())]);
            let options = QueryOptions::parse(parameters, Arc::new(Caller::anonymous())).unwrap();
            QueryOptions { compatibility_mode, ..options }.header_index(Index(0))
        };
        assert_eq!([index(true, "prefix"), index(true, "index"), index(true, "wait")], [0, 1, 1]);
        assert_eq!(index(false, "prefix"), 1);
    }

    #[test]
    fn invalid_parameters_are_rejected() {
        let parse = |name: &str, value: &str| {
            QueryOptions::parse(Parameters(vec![(name.to_owned(), value.to_owned())]), Arc::new(Caller::anonymous()))
        };
        for (name, value) in [("filter", "Name ="), ("per_page", "x"), ("index", "-1"), ("wait", "x")] {
            assert!(parse(name, value).is_err(), "{name}={value}");
        }
        for (name, value) in [("no_shutdown_delay", "x"), ("purge", "yes"), ("passing", "no")] {
            assert!(parse(name, value).is_err(), "{name}={value}");
        }
        for (name, value) in [("no_shutdown_delay", "T"), ("reverse", "true")] {
            assert!(parse(name, value).is_ok(), "{name}={value}");
        }
        for value in ["1", "t", "T", "TRUE", "true", "True"] {
            assert!(parse("purge", value).unwrap().is_true("purge"), "{value}");
        }
        assert!(!parse("purge", "f").unwrap().is_true("purge"));
        assert_eq!(parse("namespace", "").unwrap().namespace(), "default");
        assert!(parse("pretty", "").unwrap().pretty);
        for (value, is_set) in [("", true), ("1", true), ("True", true), ("False", false), ("f", false)] {
            assert_eq!(parse("passing", value).unwrap().is_set("passing"), is_set, "{value}");
        }
        assert!(!parse("stale", "false").unwrap().stale);
        assert_eq!(parse("wait", "10h").unwrap().wait, WAIT_MAX);
    }
}
