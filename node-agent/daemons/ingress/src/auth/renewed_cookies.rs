//! The cookies that a login service sets while it admits a request, usually to extend the user's session.

use http_codec::{Headers, name};

/// Boxed, because every request in progress has room for it.
#[derive(Default)]
pub struct RenewedCookies(Option<Box<Headers>>);

impl RenewedCookies {
    /// Takes them from the login service's answer.
    pub fn of(answer: &Headers) -> Self {
        let mut cookies = Headers::default();
        for cookie in answer.get_all(name::SET_COOKIE) {
            cookies.append(name::SET_COOKIE, cookie);
        }
        Self((!cookies.is_empty()).then(|| Box::new(cookies)))
    }

    /// For a retry, whose instance may have no login service to ask.
    pub fn replace_unless_empty(&mut self, newer: Self) {
        if newer.0.is_some() {
            *self = newer;
        }
    }

    /// Adds them to the response, whatever its status: the service may already have revoked the old ones.
    #[inline]
    pub fn add_to(&self, response: &mut Headers) {
        let Some(cookies) = &self.0 else { return };
        // The instance's own cookie of the same name wins, since that is how it logs the user out.
        let own: Vec<Vec<u8>> = response.get_all(name::SET_COOKIE).map(|cookie| name_of(cookie).to_vec()).collect();
        for cookie in cookies.get_all(name::SET_COOKIE).filter(|cookie| !own.iter().any(|name| name == name_of(cookie)))
        {
            response.append(name::SET_COOKIE, cookie);
        }
        // The instance does not know of the cookies, and may have let shared caches store its response.
        response.append("cache-control", "private");
    }
}

fn name_of(cookie: &[u8]) -> &[u8] {
    cookie.split(|byte| *byte == b'=').next().unwrap_or_default().trim_ascii()
}
