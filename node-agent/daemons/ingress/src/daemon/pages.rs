//! Responses that come from the cluster instead of an instance.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pages {
    /// Key authorizations by token (RFC 8555, section 8.3). Requests for other tokens are routed as usual, because
    /// instances may have ACME clients of their own.
    pub acme_challenges: BTreeMap<String, String>,
    /// HTML for requests without a route.
    pub no_route: Option<String>,
}
