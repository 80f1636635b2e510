//! Responses that come from the cluster instead of an instance.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// RFC 8555, section 8.3.
const ACME_CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pages {
    /// Key authorizations by token.
    pub acme_challenges: BTreeMap<String, String>,
    /// HTML for requests without a route.
    pub no_route: Option<String>,
}

impl Pages {
    /// The body of the response, if the path is that of one of the cluster's challenges. Other tokens are routed as
    /// usual, as instances may have ACME clients of their own.
    pub fn acme_response(&self, path: &str) -> Option<&str> {
        self.acme_challenges.get(path.strip_prefix(ACME_CHALLENGE_PATH)?).map(String::as_str)
    }
}
