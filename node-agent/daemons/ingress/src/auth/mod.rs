//! Authentication for routes. A route names a scheme in the node's settings, which is either a file with passwords
//! ([`basic`]) or a service that is asked about each request ([`external`]). [`client_certificates`] apply to hosts
//! instead of routes.

mod basic;
pub mod client_certificates;
mod external;
mod htpasswd;
mod renewed_cookies;

pub use basic::Scheme;
pub use renewed_cookies::RenewedCookies;

use crate::http::reply::Reply;
use crate::options::Options;
use basic::{BasicAuth, BasicError};
use external::{AuthClient, AuthDecision, AuthService};
use http_codec::{Headers, RequestHead, name};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

/// All schemes of the node, which the workers share.
pub struct Schemes {
    basic: Arc<BasicAuth>,
    external: Vec<Arc<AuthService>>,
}

/// The schemes as one worker uses them, with its own connections.
pub struct Authenticators {
    basic: Arc<BasicAuth>,
    external: BTreeMap<String, AuthClient>,
}

/// Why a request is not admitted.
pub enum AuthError {
    Basic(BasicError),
    /// The external service's answer.
    Refused(Reply),
    /// The external service has given no valid answer.
    Unavailable,
}

impl Schemes {
    pub fn new(options: &Options) -> io::Result<Self> {
        let external =
            options.external_auth.iter().map(|(name, settings)| AuthService::new(name, settings).map(Arc::new));
        Ok(Self { basic: Arc::new(BasicAuth::new(&options.auth)?), external: external.collect::<io::Result<_>>()? })
    }

    /// Reads password files that have changed.
    pub fn reload(&self) {
        self.basic.reload();
    }
}

impl Authenticators {
    pub fn new(schemes: &Schemes) -> Self {
        let client = |service: &Arc<AuthService>| (service.name.clone(), AuthClient::new(Arc::clone(service)));
        Self { basic: Arc::clone(&schemes.basic), external: schemes.external.iter().map(client).collect() }
    }

    /// Checks a request. What the scheme says about the user is added to `headers`, which the instance gets.
    pub async fn authenticate(
        &self,
        scheme: &str,
        client: IpAddr,
        request: &RequestHead,
        headers: &mut Headers,
    ) -> Result<RenewedCookies, AuthError> {
        let Some(external) = self.external.get(scheme) else {
            let authorization = request.headers.get(name::AUTHORIZATION);
            self.basic.authenticate(scheme, client, authorization).await.map_err(AuthError::Basic)?;
            return Ok(RenewedCookies::default());
        };
        // Boxed, so that other requests do not pay for the size of this future.
        match Box::pin(external.check(request, headers)).await {
            AuthDecision::Admitted(cookies) => Ok(cookies),
            AuthDecision::Refused(reply) => Err(AuthError::Refused(reply)),
            AuthDecision::Unknown => Err(AuthError::Unavailable),
        }
    }

    /// Closes connections that have not been used for a while.
    pub fn close_idle(&self) {
        for client in self.external.values() {
            client.close_idle();
        }
    }
}

impl AuthError {
    /// Whether the cause is the client, and not the node or the service.
    pub fn is_denial(&self) -> bool {
        match self {
            Self::Basic(error) => *error != BasicError::UnknownScheme,
            Self::Refused(reply) => reply.status < 500,
            Self::Unavailable => false,
        }
    }

    pub fn is_unknown_scheme(&self) -> bool {
        matches!(self, Self::Basic(BasicError::UnknownScheme))
    }

    pub fn into_reply(self) -> Reply {
        match self {
            Self::Basic(BasicError::Unauthorized(challenge)) => {
                let mut reply = Reply::text(401, "authentication required\n");
                reply.headers.append(name::WWW_AUTHENTICATE, &*challenge);
                reply
            }
            Self::Basic(BasicError::TooManyPending) => Reply::text(429, "too many pending authentication attempts\n"),
            Self::Basic(BasicError::UnknownScheme) => {
                Reply::text(503, "the route's auth scheme is not configured on this node\n")
            }
            Self::Refused(reply) => reply,
            Self::Unavailable => Reply::text(502, "failed to get an answer from the authentication service\n"),
        }
    }
}

/// What counts as one client: an IPv4 address, or an IPv6 /64, since clients have whole networks of those.
pub fn client_network(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX))),
        ipv4 => ipv4,
    }
}

/// Removes a header that instances trust from a request, in every spelling. CGI, and frameworks that follow it, cannot
/// tell `X_User` or `X.User` from `X-User`.
pub fn remove_with_aliases(request: &mut Headers, name: &str) {
    request.retain(|other| !is_alias(other, name));
}

#[inline]
pub fn is_alias(other: &[u8], name: &str) -> bool {
    let fold = |byte: &u8| if byte.is_ascii_alphanumeric() { byte.to_ascii_lowercase() } else { b'-' };
    other.len() == name.len() && other.iter().map(fold).eq(name.as_bytes().iter().map(fold))
}
