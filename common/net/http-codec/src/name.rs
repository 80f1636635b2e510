//! Header names. Those that a proxy looks for in every message have a number, so that finding them compares no text.

/// A header name, compared without regard to case.
#[derive(Clone, Copy, Debug)]
pub struct Name<'a> {
    pub(crate) text: &'a [u8],
    /// The position in the list below, or [`OTHER`].
    pub(crate) id: u8,
}

pub(crate) const OTHER: u8 = 0;

macro_rules! well_known {
    ($($constant:ident = $text:literal,)*) => {
        #[expect(non_camel_case_types, clippy::upper_case_acronyms, reason = "the variants only number the constants")]
        enum Id {
            _Other,
            $($constant,)*
        }

        $(pub const $constant: Name<'static> = Name { text: $text.as_bytes(), id: Id::$constant as u8 };)*

        pub(crate) fn id_of(text: &[u8]) -> u8 {
            $(if text.len() == $text.len() && equals_lowercase(text, $text.as_bytes()) {
                return Id::$constant as u8;
            })*
            OTHER
        }
    };
}

well_known! {
    ACCEPT_ENCODING = "accept-encoding",
    AUTHORIZATION = "authorization",
    CACHE_CONTROL = "cache-control",
    CONNECTION = "connection",
    CONTENT_ENCODING = "content-encoding",
    CONTENT_LENGTH = "content-length",
    CONTENT_TYPE = "content-type",
    COOKIE = "cookie",
    DATE = "date",
    ETAG = "etag",
    EXPECT = "expect",
    FORWARDED = "forwarded",
    HOST = "host",
    KEEP_ALIVE = "keep-alive",
    LOCATION = "location",
    ORIGIN = "origin",
    PROXY_CONNECTION = "proxy-connection",
    REFERER = "referer",
    RETRY_AFTER = "retry-after",
    SET_COOKIE = "set-cookie",
    STRICT_TRANSPORT_SECURITY = "strict-transport-security",
    TE = "te",
    TRAILER = "trailer",
    TRANSFER_ENCODING = "transfer-encoding",
    UPGRADE = "upgrade",
    USER_AGENT = "user-agent",
    VARY = "vary",
    WWW_AUTHENTICATE = "www-authenticate",
    X_FORWARDED_FOR = "x-forwarded-for",
    X_FORWARDED_HOST = "x-forwarded-host",
    X_FORWARDED_PORT = "x-forwarded-port",
    X_FORWARDED_PREFIX = "x-forwarded-prefix",
    X_FORWARDED_PROTO = "x-forwarded-proto",
    X_REAL_IP = "x-real-ip",
}

/// Compares a token with a name of lower-case letters and hyphens. The only other byte that the mask maps to one of those
/// is CR, which no token contains.
#[inline(always)]
fn equals_lowercase(token: &[u8], lowercase: &[u8]) -> bool {
    token.iter().zip(lowercase).fold(0, |difference, (one, other)| difference | ((one | 0x20) ^ other)) == 0
}

/// A set of well-known names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NameSet(pub(crate) u64);

impl NameSet {
    pub const fn of(mut names: &[Name<'_>]) -> Self {
        let mut bits = 0;
        while let [name, rest @ ..] = names {
            assert!(name.id != OTHER, "only well-known names can be in a set");
            bits |= 1 << name.id;
            names = rest;
        }
        Self(bits)
    }

    pub(crate) fn has(self, id: u8) -> bool {
        self.0 & (1 << id) != 0
    }
}

impl<'a> From<&'a [u8]> for Name<'a> {
    fn from(text: &'a [u8]) -> Self {
        Self { text, id: id_of(text) }
    }
}

impl<'a> From<&'a str> for Name<'a> {
    fn from(text: &'a str) -> Self {
        text.as_bytes().into()
    }
}

impl<'a> From<&'a String> for Name<'a> {
    fn from(text: &'a String) -> Self {
        text.as_bytes().into()
    }
}
