//! Parses the options of a tag that make up its [`Filters`].

use super::{Cors, Ejection, Filters, HeaderEdits, RateLimit, Sticky, Sts, cors};
use crate::header::{decode_value, is_reserved, is_token};
use crate::route::TagProblem;
use crate::tag::Excerpt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

/// Maximum number of items in a list, and of headers that a route changes in one direction.
const ITEMS_MAX: usize = 32;
const COUNT: RangeInclusive<u32> = 1..=1_000_000_000;
const TIMEOUT: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(24 * 3600);
const CORS_METHODS: &str = "GET, HEAD, POST, PUT, PATCH, DELETE";
const EJECT_FOR: Duration = Duration::from_secs(30);

const EXPECT_FLAG: &str = "expected true or false";
const EXPECT_COUNT: &str = "expected a number from 1 to 1000000000";
const EXPECT_TIMEOUT: &str = "expected a duration from 1ms to 24h, such as `5s`";
const EXPECT_AGE: &str = "expected whole seconds, or a duration such as `1h`";
const EXPECT_NAMES: &str = "expected at most 32 names, separated by commas";
const EXPECT_HEADER: &str = "write `Name:value`, with `%20` for a space and without control characters";
const EXPECT_RATE: &str = "expected requests per period, such as `100/s`, `20/m` or `5/10s`";
const EXPECT_ORIGINS: &str = "expected `*`, or at most 32 origins without a path: `https://a.com,https://*.b.com`";

/// Options that only adjust another one, with that one.
const REQUIRES: [(&str, &str); 9] = [
    ("client_rate_burst", "client_rate_limit"),
    ("cors_credentials", "cors_origins"),
    ("cors_expose_headers", "cors_origins"),
    ("cors_headers", "cors_origins"),
    ("cors_max_age", "cors_origins"),
    ("cors_methods", "cors_origins"),
    ("eject_for", "eject_after"),
    ("rate_burst", "rate_limit"),
    ("sticky_max_age", "sticky"),
];

/// The options of a tag that are not yet read. Reading one removes it, so that unknown ones remain.
pub(crate) struct FilterOptions<'a>(pub Vec<&'a str>);

impl<'a> FilterOptions<'a> {
    /// `route` is the host and path.
    pub fn parse(mut self, route: &str) -> Result<Option<Filters>, TagProblem> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let filters = Filters {
            gzip: self.one("gzip", EXPECT_FLAG, flag)?,
            sts: self.one("sts", "write `sts=8760h`, and add `,subdomains` or `,preload` if you need them", sts)?,
            request_headers: self.header_edits("set_request_header", "remove_request_header")?,
            response_headers: self.header_edits("set_response_header", "remove_response_header")?,
            cors: self.cors()?,
            rate_limit: self.rate_limit("rate_limit", "rate_burst")?,
            client_rate_limit: self.rate_limit("client_rate_limit", "client_rate_burst")?,
            sticky: self.sticky(route)?,
            response_timeout: self.one("response_timeout", EXPECT_TIMEOUT, timeout)?,
            dial_timeout: self.one("dial_timeout", EXPECT_TIMEOUT, timeout)?,
            retries: self.one("retries", "expected a number from 0 to 10", |text| number(text, 0..=10))?,
            retry_budget: self.one("retry_budget", "expected a share of the requests from `1%` to `100%`", percent)?,
            ejection: self.ejection()?,
        };
        match self.0.first() {
            Some(option) => Err(unread(option)),
            None => Ok(Some(filters).filter(|filters| *filters != Filters::default())),
        }
    }

    /// Removes all options with this key, and returns each with its value.
    fn all(&mut self, key: &str) -> Vec<(&'a str, &'a str)> {
        let value = |option: &'a str| option.strip_prefix(key)?.strip_prefix('=');
        let found = self.0.extract_if(.., |option| value(option).is_some());
        found.filter_map(|option| Some((option, value(option)?))).collect()
    }

    fn one<T>(
        &mut self,
        key: &str,
        reason: &'static str,
        read: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, TagProblem> {
        match self.all(key)[..] {
            [] => Ok(None),
            [(option, value)] => read(value).map(Some).ok_or_else(|| TagProblem::option(option, reason)),
            [_, (option, _), ..] => Err(TagProblem::option(option, "the tag has this option twice; remove one")),
        }
    }

    fn header_edits(&mut self, set: &str, remove: &str) -> Result<HeaderEdits, TagProblem> {
        let mut edits = HeaderEdits::default();
        for (option, value) in self.all(remove) {
            for name in list(value, token).ok_or_else(|| TagProblem::option(option, EXPECT_NAMES))? {
                check_edit(&edits, &name).map_err(|reason| TagProblem::option(option, reason))?;
                edits.remove.push(name);
            }
        }
        for (option, value) in self.all(set) {
            let (name, value) = header(value).ok_or_else(|| TagProblem::option(option, EXPECT_HEADER))?;
            check_edit(&edits, &name).map_err(|reason| TagProblem::option(option, reason))?;
            edits.set.push((name, value));
        }
        Ok(edits)
    }

    fn cors(&mut self) -> Result<Option<Cors>, TagProblem> {
        let Some(origins) = self.one("cors_origins", EXPECT_ORIGINS, origins)? else { return Ok(None) };
        let methods = self.one("cors_methods", "expected methods, such as `GET,POST`", methods)?;
        let cors = Cors {
            origins,
            methods: methods.unwrap_or_else(|| CORS_METHODS.to_owned()),
            headers: self.one("cors_headers", EXPECT_NAMES, names)?.filter(|headers| headers != "*"),
            expose_headers: self.one("cors_expose_headers", EXPECT_NAMES, names)?,
            credentials: self.one("cors_credentials", EXPECT_FLAG, flag)?.unwrap_or_default(),
            max_age: self.one("cors_max_age", EXPECT_AGE, age)?,
        };
        if cors.credentials && cors.allows_any_origin() {
            let reason = "with `cors_credentials=true`, every site could act as your users; list the origins";
            return Err(TagProblem::option("cors_origins=*", reason));
        }
        Ok(Some(cors))
    }

    fn rate_limit(&mut self, limit: &str, burst: &str) -> Result<Option<RateLimit>, TagProblem> {
        let Some((requests, period)) = self.one(limit, EXPECT_RATE, rate)? else { return Ok(None) };
        let burst = self.one(burst, EXPECT_COUNT, |text| number(text, COUNT))?.unwrap_or(requests);
        Ok(Some(RateLimit { requests, period, burst }))
    }

    fn sticky(&mut self, route: &str) -> Result<Option<Sticky>, TagProblem> {
        let cookie = match self.one("sticky", "expected true, false or the name of a cookie", token)? {
            Some(cookie) if cookie.eq_ignore_ascii_case("true") => format!("meshctl_{:08x}", fnv1a(route)),
            Some(cookie) if !cookie.eq_ignore_ascii_case("false") => cookie,
            _ => return Ok(None),
        };
        let max_age = self.one("sticky_max_age", EXPECT_AGE, |text| age(text).filter(|age| !age.is_zero()))?;
        Ok(Some(Sticky { cookie, max_age }))
    }

    fn ejection(&mut self) -> Result<Option<Ejection>, TagProblem> {
        let Some(after) = self.one("eject_after", EXPECT_COUNT, |text| number(text, COUNT))? else { return Ok(None) };
        let duration = self.one("eject_for", EXPECT_TIMEOUT, timeout)?.unwrap_or(EJECT_FOR);
        Ok(Some(Ejection { after, duration }))
    }
}

/// Why nothing has read this option.
fn unread(option: &str) -> TagProblem {
    let key = option.split_once('=').map(|(key, _)| key);
    match REQUIRES.iter().find(|(dependent, _)| Some(*dependent) == key) {
        Some((_, required)) => TagProblem::Requires { option: Excerpt::of(option), required },
        None => TagProblem::Unknown(Excerpt::of(option)),
    }
}

fn check_edit(edits: &HeaderEdits, name: &str) -> Result<(), &'static str> {
    let mut names = edits.remove.iter().chain(edits.set.iter().map(|(name, _)| name));
    if name.eq_ignore_ascii_case("host") {
        Err("use `host=` to change this header")
    } else if is_reserved(name) {
        Err("headers that frame a message or belong to a connection cannot be changed")
    } else if edits.remove.len() + edits.set.len() == ITEMS_MAX {
        Err("a route can change at most 32 headers in each direction")
    } else if names.any(|other| other.eq_ignore_ascii_case(name)) {
        Err("the tag changes this header twice; remove one")
    } else {
        Ok(())
    }
}

fn flag(text: &str) -> Option<bool> {
    text.parse().ok()
}

fn number<T: FromStr + PartialOrd>(text: &str, range: RangeInclusive<T>) -> Option<T> {
    text.parse().ok().filter(|number| range.contains(number))
}

fn percent(text: &str) -> Option<u8> {
    number(text.strip_suffix('%')?, 1..=100)
}

fn token(text: &str) -> Option<String> {
    is_token(text).then(|| text.to_owned())
}

fn list(text: &str, item: fn(&str) -> Option<String>) -> Option<Vec<String>> {
    text.split(',').map(item).collect::<Option<Vec<_>>>().filter(|items| items.len() <= ITEMS_MAX)
}

fn names(text: &str) -> Option<String> {
    Some(list(text, token)?.join(", "))
}

fn methods(text: &str) -> Option<String> {
    names(&text.to_ascii_uppercase()).filter(|methods| !methods.contains('*'))
}

fn header(text: &str) -> Option<(String, String)> {
    let (name, value) = text.split_once(':')?;
    Some((token(name)?, decode_value(value).filter(|value| !value.is_empty())?))
}

fn origins(text: &str) -> Option<Vec<String>> {
    if text == "*" { Some(vec![text.to_owned()]) } else { list(text, cors::origin) }
}

fn timeout(text: &str) -> Option<Duration> {
    scalar::duration(text).ok().filter(|duration| TIMEOUT.contains(duration))
}

/// A time that is sent in a header, and so is a whole number of seconds.
pub(super) fn seconds(text: &str) -> Option<u32> {
    let duration = || scalar::duration(text).ok().filter(|duration| duration.subsec_nanos() == 0);
    text.parse().ok().or_else(|| duration()?.as_secs().try_into().ok())
}

fn age(text: &str) -> Option<Duration> {
    seconds(text).map(|seconds| Duration::from_secs(seconds.into()))
}

fn rate(text: &str) -> Option<(u32, Duration)> {
    let (requests, period) = text.split_once('/')?;
    let one = if period.starts_with(|first: char| first.is_ascii_alphabetic()) { "1" } else { "" };
    Some((number(requests, COUNT)?, timeout(&format!("{one}{period}"))?))
}

fn sts(text: &str) -> Option<Sts> {
    let mut words = text.split(',');
    let mut sts = Sts { max_age: seconds(words.next()?)?, subdomains: false, preload: false };
    for word in words {
        match word {
            "subdomains" => sts.subdomains = true,
            "preload" => sts.preload = true,
            _ => return None,
        }
    }
    Some(sts)
}

/// A hash that is the same on all nodes and in all releases.
fn fnv1a(text: &str) -> u32 {
    text.bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}
