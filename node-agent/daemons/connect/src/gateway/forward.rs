//! The request that begins a connection on each hop through gateways. It is JSON, so that later releases can add
//! fields.

use crate::gateway::protocol::Site;
use crate::tunnel::Frame;
use ingress::log_failure;
use model::federation::{remote_caller, split_caller};
use model::service::connect::ANY;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// Far more than the escaped name of a job takes.
const CALLER_BYTES_MAX: usize = 1024;

/// A call for a service at another site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Forward {
    /// The site to which the local gateway is to pass the call. It is `None` on all later hops.
    pub site: Option<Site>,
    /// The forwarded identity: the caller on whose behalf a gateway connects. It is empty on the first hop, where the
    /// certificate names the caller.
    pub caller: String,
    /// To another region: the exported service. To another network: the identity that has to answer.
    pub service: String,
    /// The instance, if the call stays within a region. Addresses are unique only there.
    pub instance: Option<SocketAddr>,
    /// This field, `tags` and `port` narrow down the instances among which another region chooses.
    pub datacenter: Option<String>,
    /// See [`tags_digest`].
    pub tags: Option<u64>,
    pub port: Option<u16>,
    pub is_ipv6: bool,
    /// See [`crate::tunnel::Open::is_http`].
    pub is_http: bool,
    /// Whether a proxy keeps the connection for requests of many clients, which all fail while it hangs.
    pub is_pooled: bool,
    /// Whether the caller has no other gateway to try, so that this one is to wait for a link that has just gone
    /// silent.
    pub is_last_resort: bool,
}

impl Forward {
    pub fn frame(&self) -> Frame {
        Frame::Forward(serde_json::to_vec(self).expect("it has no map"))
    }

    /// Returns `None`, and logs the error, if the frame is malformed.
    pub fn decode(json: &[u8]) -> Option<Self> {
        match serde_json::from_slice(json) {
            Ok(call) => Some(call),
            Err(error) => {
                log_failure!("failed to decode a call through gateways; closing its tunnel: {error}");
                None
            }
        }
    }

    /// The identity under which this region knows the caller that a gateway of `site` forwards. Returns `None` if that
    /// is not a valid identity, or if another region forwards a caller that is not one of its own.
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
        let region = Site::Region("eu".to_owned());
        let network = Site::Network("far".to_owned());
        assert_eq!(from(&region, "web@blue").as_deref(), Some("eu/web@blue"));
        assert!(from(&region, "_ingress").is_some_and(|caller| !model::is_infrastructure(&caller)));
        for caller in ["", "*", "us/web", "/web", "a b", "a\n", &"a".repeat(2000)] {
            assert_eq!(from(&region, caller), None, "{caller}");
        }
        assert_eq!(["web", "us/web"].map(|caller| from(&network, caller)), ["web", "us/web"].map(|it| Some(it.into())));
    }
}
