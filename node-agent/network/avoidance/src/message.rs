//! What agents send each other, and what the detector has its agent do.

use crate::{Cause, InstanceKey};
use model::NodeId;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// Keeps a message with usual names within one packet.
pub(crate) const INSTANCES_PER_MESSAGE_MAX: usize = 8;

/// One datagram of JSON between the overlay addresses of two nodes. A receiver ignores what it cannot read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    #[serde(with = "as_text")]
    pub from: NodeId,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Body {
    /// A hint that this node does not answer the sender.
    NodeSilent(#[serde(with = "as_text")] NodeId),
    /// A hint that these instances of the sender have failed.
    InstancesFailed(Vec<InstanceKey>),
    Query {
        nonce: u64,
        instances: Vec<InstanceKey>,
    },
    Answer {
        nonce: u64,
        instances: Vec<(InstanceKey, Option<Cause>)>,
    },
    GenerationQuery,
    /// The generation of the routing that the sender forwards by.
    Generation(u64),
    /// The sender's connections to the receiver may come from these addresses, besides its advertised one.
    Sources(Vec<Ipv4Addr>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send a probe that the node's kernel program answers.
    ProbeNode {
        address: IpAddr,
        nonce: u64,
    },
    /// Begin a TCP handshake, and report its [`PortState`] if there is an answer.
    Connect(SocketAddr),
    Send(NodeId, Body),
    /// Send to all [`crate::peers`].
    Broadcast(Body),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortState {
    Open,
    Closed,
}

/// Ids know no serde format.
pub(crate) mod as_text {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};
    use std::{fmt::Display, str::FromStr};

    pub fn serialize<S: Serializer>(id: &impl Display, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(id)
    }

    pub fn deserialize<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(from: D) -> Result<T, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}
