//! Why a node cannot serve an address. `meshctl address list` and `doctor` show these texts.

use std::io;
use std::sync::Arc;

#[derive(Clone, Debug, thiserror::Error)]
pub enum Obstacle {
    #[error("the node has no uplink")]
    NoUplink,
    #[error("the uplink {0} is down")]
    UplinkDown(String),
    #[error("failed to open packet sockets on {uplink}")]
    Sockets {
        uplink: String,
        #[source]
        source: Arc<io::Error>,
    },
    #[error(transparent)]
    Kernel(Arc<netlink::Error>),
    #[error("it is in use as an address of the node; remove it there")]
    OwnAddress,
    #[error("it is the segment's broadcast address; choose another")]
    Broadcast,
    #[error("it is outside the uplink's segment; correct the pool, or give it `-route-table`")]
    OutsideSegment,
    #[error("it is inside the uplink's segment; choose another range, or remove `-route-table`")]
    InsideSegment,
    #[error("the node's kernel has no IPv6")]
    NoIpv6,
    #[error("the node has no ingress that listens on all addresses of this family")]
    NoIngress,
    /// What the ingress has said of itself.
    #[error("{0}")]
    IngressFailing(String),
}

impl From<netlink::Error> for Obstacle {
    fn from(error: netlink::Error) -> Self {
        Self::Kernel(Arc::new(error))
    }
}
