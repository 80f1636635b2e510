//! Chooses the node that answers for each address on one network segment. See docs/design/addresses.md.
//!
//! Nodes broadcast their [`Claim`]s, and each decides by itself from what it hears. The servers take no part. Nothing
//! here reads a clock or does IO: the agent calls [`Election::tick`] every [`TICK`], and does what that returns.

pub mod advert;
mod contact;
mod contest;
mod election;
pub mod neighbour;
mod pacing;
pub mod routed;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

pub use contact::ServerContact;
pub use election::{Election, Now, Output, Standing};

use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

pub const TICK: Duration = Duration::from_millis(100);
/// How long a machine keeps its addresses while its kernel answers and its agent does not.
pub const AGENT_TIMEOUT: Duration = Duration::from_secs(60);

pub type Mac = [u8; 6];

/// A node's own address identifies it on the segment.
pub type NodeAddress = Ipv4Addr;

/// How well a node can serve an address. The better one compares greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    Unable,
    /// It cannot reach the instances.
    Stranded,
    /// It has no contact with the servers, and another node has had contact since.
    Outdated,
    /// It is drained or shutting down.
    Leaving,
    /// It has no contact with the servers, so its routes may be outdated.
    CutOff,
    Ready,
}

/// What a node says about one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    pub address: IpAddr,
    pub fitness: Fitness,
    /// Set if the node holds the address.
    pub held: Option<Move>,
    /// Changes whenever the node sees other holders than before, itself included. Its neighbours' caches may have followed
    /// another one, so the holder announces the address again. 0 from a holder, and from nodes of older releases.
    pub view: u64,
}

/// How an address came to its holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub cause: Cause,
    /// The node that held it before.
    pub from: Option<NodeAddress>,
    /// Seconds since 1970.
    pub at: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    Vacant,
    HolderLost,
    AgentStopped,
    HolderLeaving,
    HolderUnable,
    HolderCutOff,
    Spread,
}

impl Cause {
    /// The reason as a user reads it. `from` names the earlier holder.
    pub fn describe(self, from: &str) -> String {
        match self {
            Self::Vacant => "no node had it".to_owned(),
            Self::HolderLost => format!("{from} stopped answering"),
            Self::AgentStopped => format!("the agent of {from} was stopped for a minute"),
            Self::HolderLeaving => format!("{from} was drained or shut down"),
            Self::HolderUnable => format!("{from} could no longer serve it"),
            Self::HolderCutOff => format!("{from} lost contact with the servers or the instances"),
            Self::Spread => format!("taken from {from} to spread the addresses"),
        }
    }
}
