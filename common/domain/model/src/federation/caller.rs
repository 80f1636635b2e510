//! Callers from other regions. Their identity is `REGION/KEY`, such as `eu/web` or `eu/web@blue`, and `eu/*` in an
//! intention stands for all of them. No local identity has a slash, so neither can pass for the other.

use crate::service::connect::ANY;
use std::borrow::Cow;

const SEPARATOR: char = '/';

/// `region` must come from a verified certificate authority, never from what the caller says.
pub fn remote_caller(region: &str, key: &str) -> String {
    format!("{region}{SEPARATOR}{key}")
}

/// The region, unless the caller is local, and the key.
pub fn split_caller(identity: &str) -> (Option<&str>, &str) {
    identity.split_once(SEPARATOR).map_or((None, identity), |(region, key)| (Some(region), key))
}

/// The wildcard that matches all callers from the same region as `source`.
pub fn own_wildcard(source: &str) -> Cow<'static, str> {
    split_caller(source).0.map_or(Cow::Borrowed(ANY), |region| remote_caller(region, ANY).into())
}

/// Finds the intention that applies to a connection. An exact destination takes precedence over an exact source.
///
/// A local `*` grants nothing to another region. Without an intention that names the region, the export admits the
/// caller, unless a local `*` denies: that makes the destination one that denies by default.
pub fn deciding<T>(
    source: &str,
    destination: &str,
    find: impl Fn(&str, &str) -> Option<T>,
    allows: impl Fn(&T) -> bool,
) -> Option<T> {
    let any = own_wildcard(source);
    let sides = [(source, destination), (&*any, destination), (source, ANY), (&*any, ANY)];
    let of_own_region = sides.into_iter().find_map(|(from, to)| find(from, to));
    // The intention between all services is the default, which also holds for other regions.
    of_own_region.or_else(|| find(ANY, destination).filter(|local| !allows(local))).or_else(|| find(ANY, ANY))
}
