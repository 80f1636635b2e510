//! Messages between the agent and the ingress: frames of the daemon protocol with JSON.

use crate::daemon::certificates::{CertificateReport, CertificateUpdate};
use crate::daemon::health::ServiceHealth;
use crate::daemon::pages::Pages;
use crate::telemetry::spans::SpanReport;
use crate::telemetry::stats::StatsByRoute;
use crate::telemetry::tap::{TapBatch, TapFilter};
use crate::telemetry::traffic::TrafficEntry;
use daemon::{Request, frame, json_frame};
use ipnet::IpNet;
use route_tags::{OverrideLine, RouteNode, ServiceTags};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// An [`Update`]. Answered with the same kind and an empty body once it is in effect.
pub const UPDATE: u8 = 1;
/// Requests a [`Report`]; also the kind of its response.
pub const REPORT: u8 = 2;
/// The address of each socket that a successor receives.
pub const LISTENING: u8 = 5;
/// Each of these is answered with its own kind. An ingress of an older release closes the connection instead.
pub const TAKE_TRAFFIC: u8 = 6;
pub const ADD_TRAFFIC: u8 = 7;
pub const READ_TAP: u8 = 8;
pub const CLOSE_TAP: u8 = 9;
pub const LIST_WAITING: u8 = 10;
pub const LIST_OPEN_REQUESTS: u8 = 11;

/// An update of services' routes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Update {
    /// The routing generation after this update.
    pub generation: u64,
    /// Whether the update replaces everything that was sent before.
    #[serde(rename = "is_whole")]
    pub is_full: bool,
    #[serde(rename = "offers")]
    pub services: Vec<ServiceTags>,
    /// Services that no longer have any routes.
    #[serde(rename = "gone")]
    pub removed: Vec<String>,
    /// The node is drained, so load balancers should send requests elsewhere.
    #[serde(default)]
    pub is_drained: bool,
    /// The services whose health has changed, with or without routes. `None`: the service is gone.
    #[serde(default)]
    pub health: BTreeMap<String, Option<ServiceHealth>>,
    #[serde(default)]
    pub node: NodeState,
    /// `None` leaves the certificates as they are, even in a full update.
    #[serde(default)]
    pub certificates: Option<CertificateUpdate>,
    /// `None` leaves the pages as they are.
    #[serde(default)]
    pub pages: Option<Pages>,
    /// The address blocks of all nodes, which tell allocations from other clients. `None` leaves them as they are.
    #[serde(default)]
    pub allocation_ranges: Option<AllocationRanges>,
    /// Only in a full update. The ingress displays them; the agent has applied them to `services`.
    #[serde(default)]
    pub overrides: OverrideList,
    /// Where spans go. Only in a full update.
    #[serde(default)]
    pub collector: Option<otlp::Collector>,
}

/// Sorted and disjoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocationRanges(#[serde(with = "crate::options::ranges")] Vec<IpNet>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OverrideList {
    pub lines: Vec<OverrideLine>,
    pub problems: Vec<String>,
}

/// What is sent in full with every update.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeState {
    /// The addresses and address blocks of other nodes that are unreachable.
    #[serde(with = "crate::options::ranges")]
    pub lost: BTreeSet<IpNet>,
    /// The routes are those that the agent has saved, as no server has answered yet.
    pub is_restored: bool,
    /// The agent has no session with a server.
    pub is_disconnected: bool,
    /// The kernel serves no ports and reaches no allocations, as after a reboot without a server.
    pub lacks_kernel_routes: bool,
    /// Changes whenever the kernel may redirect other connections through the service mesh than before.
    pub mesh_policy: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub generation: u64,
    pub routes: Vec<RouteEntry>,
    pub counts: StatsByRoute,
    /// See [`NodeState::is_restored`].
    #[serde(default)]
    pub is_restored: bool,
    /// See [`crate::Options::is_health_only`].
    #[serde(default)]
    pub is_health_only: bool,
    #[serde(default)]
    pub tls: CertificateReport,
    /// `None` without a collector.
    #[serde(default)]
    pub spans: Option<SpanReport>,
}

/// A route to one instance, in the format of fabio's `/api/routes`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RouteEntry {
    pub service: String,
    pub host: String,
    pub path: String,
    pub src: String,
    pub dst: String,
    /// The options of the tag, separated by spaces.
    #[serde(default)]
    pub opts: String,
    /// Share of the route's requests, 0 to 1.
    pub weight: f64,
    pub cmd: String,
}

/// Requests the ingress's routes and counters.
#[derive(Clone, Copy, Debug)]
pub struct GetReport;

/// Takes the traffic that was counted since the previous such request.
#[derive(Clone, Copy, Debug)]
pub struct TakeTraffic;

/// Lists who waits for a service that is scaled to zero.
#[derive(Clone, Copy, Debug)]
pub struct ListWaiting;

#[derive(Clone, Copy, Debug)]
pub struct ListOpenRequests;

/// Passes the traffic of a replaced process to its successor.
#[derive(Clone, Debug)]
pub(crate) struct AddTraffic(pub Vec<TrafficEntry>);

/// Takes a tap's events, and opens it if `id` is new. The response is `None` if the node has too many taps.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReadTap {
    pub id: u64,
    pub filter: TapFilter,
}

#[derive(Clone, Copy, Debug)]
pub struct CloseTap(pub u64);

impl Request for TakeTraffic {
    type Response = Vec<TrafficEntry>;

    fn encode(&self) -> io::Result<Vec<u8>> {
        Ok(frame(TAKE_TRAFFIC, &[]))
    }

    fn decode(kind: u8, body: &[u8]) -> io::Result<Self::Response> {
        decode(TAKE_TRAFFIC, kind, body)
    }
}

impl Request for ListOpenRequests {
    type Response = crate::open_requests::OpenRequests;

    fn encode(&self) -> io::Result<Vec<u8>> {
        Ok(frame(LIST_OPEN_REQUESTS, &[]))
    }

    fn decode(kind: u8, body: &[u8]) -> io::Result<Self::Response> {
        decode(LIST_OPEN_REQUESTS, kind, body)
    }
}

impl Request for ListWaiting {
    type Response = Vec<crate::waiting::Waiter>;

    fn encode(&self) -> io::Result<Vec<u8>> {
        Ok(frame(LIST_WAITING, &[]))
    }

    fn decode(kind: u8, body: &[u8]) -> io::Result<Self::Response> {
        decode(LIST_WAITING, kind, body)
    }
}

impl Request for AddTraffic {
    type Response = ();

    fn encode(&self) -> io::Result<Vec<u8>> {
        json_frame(ADD_TRAFFIC, &self.0)
    }

    fn decode(_: u8, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

impl Request for ReadTap {
    type Response = Option<TapBatch>;

    fn encode(&self) -> io::Result<Vec<u8>> {
        json_frame(READ_TAP, self)
    }

    fn decode(kind: u8, body: &[u8]) -> io::Result<Self::Response> {
        decode(READ_TAP, kind, body)
    }
}

impl Request for CloseTap {
    type Response = ();

    fn encode(&self) -> io::Result<Vec<u8>> {
        json_frame(CLOSE_TAP, &self.0)
    }

    fn decode(_: u8, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

impl Request for Update {
    type Response = ();

    fn encode(&self) -> io::Result<Vec<u8>> {
        json_frame(UPDATE, self)
    }

    fn decode(_: u8, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

impl Request for GetReport {
    type Response = Report;

    fn encode(&self) -> io::Result<Vec<u8>> {
        Ok(frame(REPORT, &[]))
    }

    fn decode(kind: u8, body: &[u8]) -> io::Result<Report> {
        decode(REPORT, kind, body)
    }
}

fn decode<T: DeserializeOwned>(expected: u8, kind: u8, body: &[u8]) -> io::Result<T> {
    if kind != expected {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(serde_json::from_slice(body)?)
}

impl AllocationRanges {
    pub fn new(blocks: impl IntoIterator<Item = IpNet>) -> Self {
        Self(IpNet::aggregate(&blocks.into_iter().collect()))
    }

    pub fn as_slice(&self) -> &[IpNet] {
        &self.0
    }
}

impl RouteEntry {
    /// Entries for all instances and redirects of a route. A service with neither gets one entry without a
    /// target.
    pub fn of(route: &RouteNode) -> Vec<Self> {
        let entry = |service: &str, dst: String, opts: &str, weight| Self {
            service: service.to_owned(),
            host: route.host.clone(),
            path: route.path.clone(),
            src: route.name.to_string(),
            dst,
            opts: opts.to_owned(),
            weight,
            cmd: "route add".to_owned(),
        };
        let instances = route.targets.iter().map(|target| {
            let dst = format!("{}://{}/", target.rules.upstream.as_str(), target.address);
            entry(&target.service, dst, &target.rules.options, target.local_share)
        });
        let redirects =
            route.redirects().map(|(service, to, rules)| entry(service, to.url.clone(), &rules.options, 1.0));
        let mut entries: Vec<Self> = instances.chain(redirects).collect();
        if entries.is_empty() {
            entries.extend(route.services().map(|service| entry(service, String::new(), "", 0.0)));
        }
        entries
    }
}
