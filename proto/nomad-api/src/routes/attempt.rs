//! `meshctl route trace -try`: a server has nodes make each step of a call for real.

use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};

pub const PATH: &str = "/v1/mesh/cluster/try";
/// Only servers reach it. They have checked the permissions.
pub const PROBE_PATH: &str = "/v1/client/probe";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct AttemptRequest {
    /// A URL, or `NAME[:PORT]`.
    pub target: String,
    /// Lines of the form `Name: value`.
    pub headers: Vec<String>,
    /// The calling service or job.
    pub from: Option<String>,
    pub node: Option<String>,
    /// The address to which lists of allowed clients are applied.
    pub client: Option<IpAddr>,
}

/// If a step has failed, it is the last one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Attempt {
    pub steps: Vec<Step>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Step {
    /// `name`, `listener`, `route`, `policy`, `path`, `connection`, `TLS` or `answer`.
    pub name: String,
    pub status: StepStatus,
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StepStatus {
    Ok,
    /// It may fail for the real client.
    Doubtful,
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The allocation whose network and nameservers are used; `None` for the node's own.
    pub alloc: Option<String>,
    pub action: ProbeAction,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeAction {
    /// Answered with [`NodeSettings`].
    Settings { client: Option<IpAddr> },
    /// Answered with a [`Lookup`].
    Lookup(String),
    /// Answered with a [`CallOutcome`].
    Call(Call),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSettings {
    pub domain: String,
    /// Whether `client.vip_clients` lists the client.
    pub admits_to_vips: bool,
    /// Where the ingress listens.
    pub http: Option<SocketAddr>,
    pub https: Option<SocketAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lookup {
    /// None if the name does not exist.
    Addresses(Vec<IpAddr>),
    /// Why the caller does not find the name although it may exist, and what to change.
    Failed(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    pub address: SocketAddr,
    /// The server's name for a TLS handshake.
    pub tls_name: Option<String>,
    pub checks_name: bool,
    /// The head of an HTTP/1.1 request.
    pub request: Option<String>,
}

/// How far a call has come. Nothing of a response leaves the node but its status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallOutcome {
    Refused,
    /// The handshake has timed out, or the network has reported an error.
    Unreachable(String),
    Connected,
    TlsFailed(String),
    WrongCertificate,
    ExpiredCertificate,
    /// The peer has closed the connection without a word.
    Closed,
    Silent,
    NotHttp,
    Answered {
        status: u16,
        millis: u64,
    },
}
