//! The names of namespaces, and the keys that make the name of a service or volume unique across namespaces.

use crate::validation::{ValidationError, invalid};
use std::borrow::Cow;

/// The namespace of everything that names none. It always exists.
pub const DEFAULT: &str = "default";
/// Maximum length of a name: namespaces are labels in DNS names.
const NAME_BYTES_MAX: usize = 63;
const SEPARATOR: char = '@';

/// A service's or volume's key in tables that cover all namespaces: its name in `default`, `name@namespace`
/// elsewhere.
pub fn key<'a>(namespace: &str, name: &'a str) -> Cow<'a, str> {
    let namespace = if namespace.is_empty() { DEFAULT } else { namespace };
    // A name that looks like a key must not reach another namespace.
    if namespace == DEFAULT && !name.contains(SEPARATOR) {
        Cow::Borrowed(name)
    } else {
        Cow::Owned(format!("{name}{SEPARATOR}{namespace}"))
    }
}

/// Splits a [`key()`] into namespace and name.
pub fn split(key: &str) -> (&str, &str) {
    key.rsplit_once(SEPARATOR).map_or((DEFAULT, key), |(name, namespace)| (namespace, name))
}

pub fn check_name(name: &str) -> Result<(), ValidationError> {
    let usable = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(usable) {
        Ok(())
    } else {
        invalid("is not a valid namespace name: expected 1 to 63 letters, digits and `-`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_different_namespaces_never_collide() {
        for (namespace, name, expected) in [
            ("default", "web", "web"),
            ("", "web", "web"),
            ("dev", "web", "web@dev"),
            ("default", "web@dev", "web@dev@default"),
        ] {
            assert_eq!(key(namespace, name), expected);
            assert_eq!(split(expected), (if namespace.is_empty() { DEFAULT } else { namespace }, name));
        }
    }
}
