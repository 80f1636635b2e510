//! What begins a connection on each hop through gateways. It is JSON, so later releases can add fields.

use crate::gateway::protocol::Site;
use crate::tunnel::Frame;
use model::federation::{remote_caller, split_caller};
use model::service::connect::ANY;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// Far more than the escaped name of a job takes.
const CALLER_BYTES_MAX: usize = 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Forward {
    /// Where a local gateway is to pass it on. `None` on all later hops.
    pub site: Option<Site>,
    /// On whose behalf a gateway connects. Empty on the first hop, where the certificate says it.
    pub caller: String,
    /// To another region: the exported service. To another network: the identity that has to answer.
    pub service: String,
    /// Within a region, whose addresses are unique.
    pub instance: Option<SocketAddr>,
    /// These three choose among a region's instances.
    pub datacenter: Option<String>,
    /// See [`tags_digest`].
    pub tags: Option<u64>,
    pub port: Option<u16>,
    pub is_ipv6: bool,
    /// See [`crate::tunnel::Open::is_http`].
    pub is_http: bool,
    /// Whether a proxy keeps the connection for requests of many clients, which all fail while it hangs.
    pub is_pooled: bool,
    /// Whether the caller has no other gateway to try, so that this one is to wait for a link that has just gone silent.
    pub is_last_resort: bool,
}

impl Forward {
    pub fn frame(&self) -> Frame {
        Frame::Forward(serde_json::to_vec(self).expect("it has no map"))
    }

    pub fn decode(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }

    /// The identity under which this region knows the caller that a gateway of `site` names. Another region can name only
    /// callers of its own. `None` if it is no identity.
    pub fn caller_from(&self, site: &Site) -> Option<String> {
        let caller = &self.caller;
        let (region, key) = split_caller(caller);
        let is_valid = !key.is_empty()
            && key != ANY
            && caller.len() <= CALLER_BYTES_MAX
            && caller.bytes().all(|byte| byte.is_ascii_graphic());
        match site {
            Site::Region(own) => (is_valid && region.is_none()).then(|| remote_caller(own, key)),
            Site::Network(_) => is_valid.then(|| caller.clone()),
        }
    }
}

/// Stands for a list of tags, which may be longer than a frame.
pub fn tags_digest(tags: &[String]) -> u64 {
    let mut digest = pki::Digest::default();
    for tag in tags {
        digest.update(&(tag.len() as u64).to_be_bytes());
        digest.update(tag.as_bytes());
    }
    u64::from_be_bytes(*digest.finish().first_chunk().expect("a digest has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_names_only_its_own_callers() {
        let from =
            |site: &Site, caller: &str| Forward { caller: caller.into(), ..Forward::default() }.caller_from(site);
        let (region, network) = (Site::Region("eu".to_owned()), Site::Network("far".to_owned()));
        assert_eq!(from(&region, "web@blue").as_deref(), Some("eu/web@blue"));
        assert!(from(&region, "_ingress").is_some_and(|caller| !model::is_infrastructure(&caller)));
        for caller in ["", "*", "us/web", "/web", "a b", "a\n", &"a".repeat(2000)] {
            assert_eq!(from(&region, caller), None, "{caller}");
        }
        assert_eq!(["web", "us/web"].map(|caller| from(&network, caller)), ["web", "us/web"].map(|it| Some(it.into())));
    }
}
