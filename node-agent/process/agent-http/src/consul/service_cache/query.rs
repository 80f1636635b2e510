//! Decides whether the node can answer a read, and which answer it asks for.
//!
//! Only parameters whose effect is known here are accepted. Any other request, and any invalid one, is forwarded, so
//! that it gets the server's answer or error.

use axum::extract::Query;
use axum::http::{HeaderMap, Uri, header};
use consul_api::{InstanceFilter, Near, is_near_agent};
use http_util::{HttpError, WAIT_MAX, accepts_gzip, parse_bool, parse_duration};
use model::{NodeId, RoutedNode, RoutingSnapshot};
use std::time::Duration;
use tokio::sync::watch;

/// Longer requests are forwarded, which bounds the size of the cache's keys.
pub const URI_BYTES_MAX: usize = 2048;
const KNOWN: [&str; 12] =
    ["stale", "cached", "max_stale", "index", "wait", "passing", "tag", "node-meta", "filter", "near", "dc", "pretty"];

/// The two routes that list a service's instances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    #[default]
    Health,
    Catalog,
}

/// Everything that decides the body of a response, besides the instances. The default is the server's whole answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    pub format: Format,
    pub instances: InstanceFilter,
    pub only_passing: bool,
    pub filter: Option<String>,
    pub datacenter: Option<String>,
    pub near: Option<Near<String>>,
    pub pretty: bool,
    pub gzip: bool,
}

#[derive(Debug)]
pub struct Read {
    pub selection: Selection,
    /// Block until the index is greater than this.
    pub index: u64,
    pub wait: Duration,
    /// With `?cached`, the response tells whether it comes from the cache.
    pub is_cached: bool,
    pub max_stale: Option<Duration>,
}

/// What the node knows of the cluster's nodes, for `?near` and `?dc`.
pub struct Nodes {
    pub own: NodeId,
    pub routing: watch::Receiver<Option<RoutingSnapshot>>,
}

struct Parameters(Vec<(String, String)>);

impl Read {
    /// `None` if the request is for the servers.
    pub fn parse(format: Format, uri: &Uri, headers: &HeaderMap, nodes: &Nodes) -> Option<Self> {
        uri.query().filter(|query| uri.path().len() + query.len() <= URI_BYTES_MAX)?;
        let parameters = Parameters(Query::try_from_uri(uri).ok()?.0);
        let is_stale = parameters.flag("stale")?;
        let is_cached = parameters.flag("cached")?;
        if !(is_stale || is_cached) || parameters.has_unknown() {
            return None;
        }
        let only_passing = parameters.flag("passing")? && format == Format::Health;
        let selection = Selection {
            format,
            instances: InstanceFilter::from_query(&parameters.0),
            only_passing,
            filter: parameters.value("filter").map(str::to_owned),
            datacenter: parameters.parsed("dc", |name| nodes.has_datacenter(name).then(|| name.to_owned()))?,
            near: parameters.parsed("near", |name| nodes.near(name))?.flatten(),
            pretty: parameters.flag("pretty")?,
            gzip: accepts_gzip(headers),
        };
        Some(Self {
            selection,
            index: parameters.parsed("index", |text| text.parse().ok())?.unwrap_or(0),
            wait: parameters.parsed("wait", parse_duration)?.map_or(WAIT_MAX, |wait| wait.min(WAIT_MAX)),
            is_cached,
            max_stale: parameters.parsed("max_stale", parse_duration)?.filter(|limit| !limit.is_zero()),
        })
    }
}

/// Whether the request has `?cached`.
pub fn is_cached(uri: &Uri) -> bool {
    Query::try_from_uri(uri).is_ok_and(|Query(pairs)| Parameters(pairs).flag("cached") == Some(true))
}

/// Rejects what Consul rejects. As there, valid directives do not affect an answer that is refreshed in the background.
pub fn check_cache_control(headers: &HeaderMap) -> Result<(), HttpError> {
    let text = headers.get(header::CACHE_CONTROL).map(|value| String::from_utf8_lossy(value.as_bytes()));
    for (name, seconds) in text.iter().flat_map(|text| text.split(',')).filter_map(|part| part.trim().split_once('=')) {
        let has_seconds = ["max-age", "stale-if-error"].iter().any(|known| name.eq_ignore_ascii_case(known));
        if has_seconds && seconds.parse::<i64>().is_err() {
            let text = format!("Invalid Cache-Control header: expected a number of seconds after `{name}=`");
            return Err(HttpError::bad_request(text));
        }
    }
    Ok(())
}

impl Parameters {
    /// As on the servers, the last occurrence of a name wins.
    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().rfind(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|value| !value.is_empty())
    }

    /// `None` if the value is invalid.
    fn flag(&self, name: &str) -> Option<bool> {
        self.get(name).map_or(Some(false), |value| if value.is_empty() { Some(true) } else { parse_bool(value) })
    }

    /// `None` if the value is invalid, `Some(None)` if there is none.
    fn parsed<T>(&self, name: &str, parse: impl FnOnce(&str) -> Option<T>) -> Option<Option<T>> {
        self.value(name).map_or(Some(None), |value| parse(value).map(Some))
    }

    /// Without a value, only the other consistency modes have a meaning on these routes.
    fn has_unknown(&self) -> bool {
        let mut others = self.0.iter().filter(|(name, _)| !KNOWN.contains(&name.as_str()));
        others.any(|(name, value)| !value.is_empty() || name == "consistent" || name == "leader")
    }
}

impl Nodes {
    /// Other datacenters may belong to another region, or to none. Only servers select by Nomad's name for a datacenter
    /// that has another one in responses.
    fn has_datacenter(&self, name: &str) -> bool {
        let routing = self.routing.borrow();
        let nodes = || routing.iter().flat_map(|routing| routing.nodes.iter());
        nodes().any(|node| node.consul_datacenter() == name)
            && nodes().all(|node| node.datacenter != name || node.consul_datacenter() == name)
    }

    /// `Some(None)` if there is no such node, and `None` if only the servers know which node is meant.
    fn near(&self, name: &str) -> Option<Option<Near<String>>> {
        let nodes = self.routing.borrow().as_ref()?.nodes.clone();
        let near = |node: &RoutedNode| Near::new(node.consul_id(), &node.meta);
        if is_near_agent(name) {
            return nodes.get(self.own).map(|own| Some(near(own)));
        }
        let mut named = nodes.iter().filter(|node| node.name == name);
        let first = named.next().map(|node| near(node));
        named.next().is_none().then_some(first)
    }
}
