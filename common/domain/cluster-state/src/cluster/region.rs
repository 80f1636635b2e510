//! Links to other clusters. Each cluster is a region, and linked regions forward requests to each other.

use model::{Index, LinkId};
use std::net::SocketAddr;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionLink {
    pub id: LinkId,
    /// The other cluster's region.
    pub region: String,
    /// The other cluster's certificate authorities, the one that it signs with first.
    pub authorities_der: Vec<Vec<u8>>,
    /// The RPC addresses of the other cluster's servers.
    pub servers: Vec<SocketAddr>,
    /// This cluster's certificate of the other's authority. Empty until the other side has signed one.
    pub certificate_pem: String,
    /// The certificate's private key, sealed like that of the authority.
    pub sealed_key: Vec<u8>,
    /// `None` if operators made the link with an invitation.
    pub introduction: Option<Introduction>,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

/// The origin of a link that a third region introduced, without an operator's invitation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Introduction {
    /// The region that introduced the other one.
    pub by: String,
    /// Whether the two regions have exchanged a hello directly. Until then, the introducer may replace the link.
    pub is_confirmed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkChange {
    /// Refused if the region is linked already, or if it is introduced and revoked. An invitation ends a revocation.
    Add(RegionLink),
    /// Refused if the link was removed, so that an update from the other side cannot recreate it.
    Update(RegionLink),
    Remove(LinkId),
    /// Removes the link to this region, if there is one, and refuses its introduction from now on.
    Revoke(String),
    /// Ends the revocation of this region.
    Forget(String),
}
