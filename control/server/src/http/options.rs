//! Query parameters shared by most routes, and blocking queries.

use super::answer::{HttpError, newest};
use super::identifiers::{Name, NamespaceName};
use super::needs::denied;
use crate::auth::acl::Caller;
use crate::raft::replica::{ServerState, api_index};
use crate::state::watch::Topic;
use acl::{Ask, Capability};
use axum::extract::{FromRequestParts, Query};
use axum::http::Method;
use axum::http::request::Parts;
use catalog::Catalog;
use http_util::{Filter, WAIT_MAX, parse_bool, parse_duration};
use model::{Index, JobId, Table, Variable};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Used instead of a namespace's name to mean all namespaces.
pub(crate) const EVERYWHERE: &str = "*";
const WAIT_DEFAULT: Duration = Duration::from_secs(300);

/// Known parameters that are not supported, with the value that has no effect.
const NOT_BUILT: [(&str, &str); 2] = [("no_shutdown_delay", "false"), ("log_json", "false")];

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

pub(crate) struct Options {
    /// Answer only when the index is greater than this.
    index: u64,
    wait: Duration,
    stale: bool,
    pub pretty: bool,
    pub caller: Arc<Caller>,
    pub filter: Option<Filter>,
    /// Maximum number of rows in one answer.
    pub per_page: Option<usize>,
    namespace: NamespaceName,
    parameters: Parameters,
}

/// The parameters in their order. The last one of a name counts. A map would have room for eleven, also while thousands of
/// requests wait.
struct Parameters(Vec<(String, String)>);

impl Parameters {
    fn get(&self, name: &str) -> Option<&String> {
        self.0.iter().rfind(|(known, _)| known == name).map(|(_, value)| value)
    }

    fn is_set(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| parse_bool(value) != Some(false))
    }
}

impl FromRequestParts<Arc<ServerState>> for Options {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, member: &Arc<ServerState>) -> Result<Self, HttpError> {
        let query = Query::<Vec<(String, String)>>::from_request_parts(parts, member).await;
        let Query(pairs) = query.map_err(|error| HttpError::bad_request(error.body_text()))?;
        let caller = parts.extensions.get().cloned().unwrap_or_else(|| Arc::new(Caller::anonymous()));
        let mut options = Self::read(Parameters(pairs), caller)?;
        // A write takes effect whatever part of the answer is wanted, and the caller's token is rechecked only while reads
        // wait. So writes have no filter and do not wait.
        if parts.method != Method::GET {
            // The statuses are a read, with a body only to name jobs.
            let filter = options.filter.take().filter(|_| parts.uri.path() == "/v1/jobs/statuses");
            (options.filter, options.index) = (filter, 0);
        }
        Ok(options)
    }
}

impl Options {
    fn read(parameters: Parameters, caller: Arc<Caller>) -> Result<Self, HttpError> {
        for name in BOOLEANS {
            if let Some(value) = parameters.get(name).filter(|value| !value.is_empty() && parse_bool(value).is_none()) {
                return Err(HttpError::bad_request(format!("{name}: `{value}` is neither true nor false")));
            }
        }
        let asks = |name: &str, default: &str| match parameters.get(name).map(String::as_str) {
            None | Some("") => false,
            Some(value) if default == "false" => parse_bool(value) != Some(false),
            Some(value) => value != default,
        };
        if let Some((name, _)) = NOT_BUILT.iter().find(|(name, default)| asks(name, default)) {
            return Err(HttpError::not_implemented(format!("the parameter `{name}` is not built yet; leave it out")));
        }
        let index = match parameters.get("index").filter(|text| !text.is_empty()) {
            Some(text) => text.parse().map_err(|_| HttpError::bad_request(format!("Invalid index `{text}`")))?,
            None => 0,
        };
        let wait = match parameters.get("wait").filter(|text| !text.is_empty()) {
            Some(text) => parse_duration(text)
                .ok_or_else(|| HttpError::bad_request(format!("Invalid wait time `{text}`; write for example 30s")))?,
            None => WAIT_DEFAULT,
        };
        let (stale, pretty) = (parameters.is_set("stale"), parameters.is_set("pretty"));
        let given = |name: &str| parameters.get(name).filter(|text| !text.is_empty());
        let namespace = NamespaceName::parse(given("namespace").map_or("", String::as_str))?;
        let filter = given("filter").map(|text| Filter::parse(text)).transpose()?;
        let wrong = |text: &str| HttpError::bad_request(format!("per_page: `{text}` is no number"));
        let per_page = given("per_page").map(|text| text.parse().map_err(|_| wrong(text))).transpose()?;
        let per_page = per_page.filter(|rows| *rows > 0);
        Ok(Self { index, wait: wait.min(WAIT_MAX), stale, pretty, caller, filter, per_page, namespace, parameters })
    }

    /// Whether this server may answer from its own state without confirming that it is current.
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

    /// The requested namespace, which for lists may be [`EVERYWHERE`].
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
    pub fn reach<'a>(&'a self, catalog: &Catalog, capability: Capability) -> Result<Reach<'a>, HttpError> {
        let only = Some(self.namespace()).filter(|name| *name != EVERYWHERE);
        only.map_or(Ok(()), |name| catalog.check_namespace(name)).map_err(HttpError::not_found)?;
        Ok(Reach { only, caller: &self.caller, capability })
    }

    /// Whether `text` starts with the requested `?prefix`.
    pub fn admits(&self, text: &str) -> bool {
        self.get("prefix").is_none_or(|prefix| text.starts_with(prefix))
    }

    /// Whether the caller has this permission.
    pub fn may(&self, ask: Ask<'_>) -> bool {
        self.caller.may(ask)
    }

    /// Requires a permission that only the handler can determine. All others are checked by [`super::needs`].
    pub fn require(&self, ask: Ask<'_>) -> Result<(), HttpError> {
        if self.may(ask) { Ok(()) } else { Err(denied(&self.caller, &ask.to_string())) }
    }

    /// Returns the catalog to answer from. It is as new as the request, unless `?stale` is set, and
    /// newer than `?index`, unless the wait time has passed.
    pub async fn settle(&self, member: &ServerState, tables: &[Table]) -> Result<Catalog, HttpError> {
        let topics = tables.iter().copied().map(Topic::Table).collect();
        self.settle_by(member, topics, |catalog| newest(catalog, tables)).await
    }

    /// Like [`Options::settle`], for data with an index of their own, which changes only when one
    /// of `topics` does.
    pub async fn settle_by(
        &self,
        member: &ServerState,
        topics: Vec<Topic>,
        index: impl Fn(&Catalog) -> Index,
    ) -> Result<Catalog, HttpError> {
        if !self.stale {
            member.read_barrier().await?;
        }
        // After a recovery the log may end before an index that the client has seen. Waiting for it
        // would be pointless.
        let is_of_before = !self.stale && self.index > api_index(member.snapshot().index());
        // Index 0 means not to wait. Responses never contain an index below 1.
        let at_once = self.index == 0 || is_of_before;
        // A wait may take minutes, so do not keep an old catalog in memory, nor reserve space for one.
        let news = || Some(member.snapshot()).filter(|catalog| at_once || api_index(index(catalog)) > self.index);
        if let Some(catalog) = news() {
            return Ok(catalog);
        }
        let waiter = member.watches.subscribe(topics);
        let deadline = Instant::now() + self.wait;
        loop {
            if let Some(catalog) = news() {
                return Ok(catalog);
            }
            if tokio::time::timeout_at(deadline, waiter.changed()).await.is_err() {
                return Ok(member.snapshot());
            }
        }
    }
}

/// The namespaces covered by a list.
#[derive(Clone, Copy)]
pub(crate) struct Reach<'a> {
    only: Option<&'a str>,
    caller: &'a Caller,
    capability: Capability,
}

impl Reach<'_> {
    pub fn has(&self, namespace: &str) -> bool {
        match self.only {
            Some(only) => only == namespace,
            None => self.caller.may(Ask::In { namespace, capability: self.capability }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_would_change_the_answer_is_refused_rather_than_ignored() {
        let read = |name: &str, value: &str| {
            Options::read(Parameters(vec![(name.to_owned(), value.to_owned())]), Arc::new(Caller::anonymous()))
        };
        for (name, value) in [("filter", "Name ="), ("per_page", "x"), ("index", "-1"), ("wait", "x")] {
            assert!(read(name, value).is_err(), "{name}={value}");
        }
        for (name, value) in [("log_json", "T"), ("no_shutdown_delay", "1"), ("purge", "yes"), ("passing", "no")] {
            assert!(read(name, value).is_err(), "{name}={value}");
        }
        for (name, value) in [("log_json", "F"), ("reverse", "true")] {
            assert!(read(name, value).is_ok(), "{name}={value}");
        }
        for value in ["1", "t", "T", "TRUE", "true", "True"] {
            assert!(read("purge", value).unwrap().is_true("purge"), "{value}");
        }
        assert!(!read("purge", "f").unwrap().is_true("purge"));
        assert_eq!(read("namespace", "").unwrap().namespace(), "default");
        assert!(read("pretty", "").unwrap().pretty);
        for (value, is_set) in [("", true), ("1", true), ("True", true), ("False", false), ("f", false)] {
            assert_eq!(read("passing", value).unwrap().is_set("passing"), is_set, "{value}");
        }
        assert!(!read("stale", "false").unwrap().stale);
        assert_eq!(read("wait", "10h").unwrap().wait, WAIT_MAX);
    }
}
