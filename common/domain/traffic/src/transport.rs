//! How calls travelled, as their observer saw it, and the mark that an edge gets for that.

use serde::{Deserialize, Serialize};

/// The way of a call between its caller and the instance. It is a label and not a counter, so that a connection that
/// was opened long ago is marked by its bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Transport {
    /// The call reached no instance, or its observer cannot tell.
    #[default]
    Unknown,
    /// Through the service mesh.
    Mtls,
    /// It did not leave the node.
    SameNode,
    /// TCP that crossed the network as the programs wrote it.
    Plain,
    /// The same for UDP, which the service mesh does not carry.
    PlainUdp,
}

/// What protected those calls of an edge that crossed the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Encryption {
    Mtls,
    /// None crossed it.
    SameNode,
    Plain,
    /// Some were encrypted and some were plain.
    Mixed,
}

/// A set of known transports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transports(u8);

impl Transport {
    const KNOWN: [Self; 4] = [Self::Mtls, Self::SameNode, Self::Plain, Self::PlainUdp];

    pub fn is_plain(self) -> bool {
        matches!(self, Self::Plain | Self::PlainUdp)
    }

    /// As in JSON and in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Mtls => "mtls",
            Self::SameNode => "same_node",
            Self::Plain => "plain",
            Self::PlainUdp => "plain_udp",
        }
    }
}

impl Encryption {
    /// Whether anything was readable on the network.
    pub fn has_plain(self) -> bool {
        matches!(self, Self::Plain | Self::Mixed)
    }

    pub fn label(self) -> &'static str {
        match self {
            Self::Mtls => "mTLS",
            Self::SameNode => "same node",
            Self::Plain => "plain",
            Self::Mixed => "mixed",
        }
    }
}

impl Transports {
    pub fn add(&mut self, other: Self) {
        self.0 |= other.0;
    }

    pub fn contains(self, transport: Transport) -> bool {
        self.0 & Self::from(transport).0 != 0
    }

    pub fn iter(self) -> impl Iterator<Item = Transport> {
        Transport::KNOWN.into_iter().filter(move |transport| self.contains(*transport))
    }

    /// `None` if no call reached an instance.
    pub fn encryption(self) -> Option<Encryption> {
        match (self.iter().any(Transport::is_plain), self.contains(Transport::Mtls)) {
            (true, true) => Some(Encryption::Mixed),
            (true, false) => Some(Encryption::Plain),
            (false, true) => Some(Encryption::Mtls),
            (false, false) => self.contains(Transport::SameNode).then_some(Encryption::SameNode),
        }
    }
}

impl From<Transport> for Transports {
    fn from(transport: Transport) -> Self {
        Self(if transport == Transport::Unknown { 0 } else { 1 << transport as u8 })
    }
}

impl FromIterator<Transport> for Transports {
    fn from_iter<I: IntoIterator<Item = Transport>>(transports: I) -> Self {
        Self(transports.into_iter().fold(0, |set, transport| set | Self::from(transport).0))
    }
}

#[cfg(test)]
mod tests {
    use super::Transport::{Mtls, Plain, PlainUdp, SameNode, Unknown};
    use super::*;

    #[test]
    fn an_edge_is_marked_by_what_crossed_the_network() {
        let cases: [(&[Transport], _); 6] = [
            (&[Unknown], None),
            (&[SameNode, Unknown], Some(Encryption::SameNode)),
            (&[SameNode, Mtls], Some(Encryption::Mtls)),
            (&[SameNode, Plain], Some(Encryption::Plain)),
            (&[Mtls, Plain], Some(Encryption::Mixed)),
            (&[Mtls, PlainUdp], Some(Encryption::Mixed)),
        ];
        for (transports, expected) in cases {
            assert_eq!(transports.iter().copied().collect::<Transports>().encryption(), expected, "{transports:?}");
        }
    }
}
