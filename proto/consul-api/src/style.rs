//! The two forms of a response. meshctl's own fills in what a client would otherwise have to look up, and never has
//! `null` for a list or map. In compatibility mode, a registration reads back as it was given, as in Consul.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::ops::Deref;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Style {
    #[default]
    Native,
    Consul,
}

/// A list or map that Consul writes as `null` if it is empty.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Nullable<T> {
    value: T,
    is_null: bool,
}

impl Style {
    pub fn of(compatibility_mode: bool) -> Self {
        if compatibility_mode { Self::Consul } else { Self::Native }
    }

    pub fn nullable<T: Default + PartialEq>(self, value: T) -> Nullable<T> {
        Nullable { is_null: self == Self::Consul && value == T::default(), value }
    }
}

impl<T> Nullable<T> {
    pub fn into_inner(self) -> T {
        self.value
    }
}

impl<T> From<T> for Nullable<T> {
    fn from(value: T) -> Self {
        Self { value, is_null: false }
    }
}

impl<T> Deref for Nullable<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: Serialize> Serialize for Nullable<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.is_null { serializer.serialize_none() } else { self.value.serialize(serializer) }
    }
}

impl<'de, T: Default + Deserialize<'de>> Deserialize<'de> for Nullable<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = Option::<T>::deserialize(deserializer)?;
        Ok(Self { is_null: value.is_none(), value: value.unwrap_or_default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_consuls_style_has_null_and_it_survives_a_round_trip() {
        for (style, list, expected) in [
            (Style::Native, vec![], json!([])),
            (Style::Consul, vec![], json!(null)),
            (Style::Consul, vec![1], json!([1])),
        ] {
            assert_eq!(json!(style.nullable(list)), expected);
            assert_eq!(json!(serde_json::from_value::<Nullable<Vec<u8>>>(expected.clone()).unwrap()), expected);
        }
    }
}
