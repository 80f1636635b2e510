//! Links to other clusters. Each cluster is a region; linked ones answer for each other.

use crate::ids::{Index, LinkId};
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
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkChange {
    /// Refused if the region is linked already.
    Add(RegionLink),
    /// Refused if the link was removed, so that an update from the other side cannot recreate it.
    Update(RegionLink),
    Remove(LinkId),
}
