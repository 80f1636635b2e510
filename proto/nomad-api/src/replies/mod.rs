//! Replies of the HTTP API, as servers and agents send them and the CLI reads them.
//!
//! Decoding is lenient, so that a client understands other versions: an absent or null field gets its default, and
//! unknown fields are ignored.

mod acl;
mod allocs;
mod attribution;
mod client;
mod csi;
mod events;
mod health;
mod jobs;
mod nodes;
mod operator;
mod services;
mod variables;

pub use acl::*;
pub use allocs::*;
pub use attribution::*;
pub use client::*;
pub use csi::*;
pub use events::*;
pub use health::*;
pub use jobs::*;
pub use nodes::*;
pub use operator::*;
pub use services::*;
pub use variables::*;

use serde::{Deserialize, Deserializer};

/// Defines a reply with public fields, whose JSON names are in PascalCase.
macro_rules! reply {
    ($(#[$attribute:meta])* $name:ident { $($(#[$field_attribute:meta])* $field:ident: $type:ty),* $(,)? }) => {
        $(#[$attribute])*
        #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub struct $name {
            $(
                $(#[$field_attribute])*
                #[serde(deserialize_with = "crate::replies::null_as_default")]
                pub $field: $type,
            )*
        }
    };
}
use reply;

fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(deserializer: D) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn absent_null_and_unknown_fields_are_tolerated() {
        let role = json!({ "ID": "1a", "Policies": null, "CreateIndex": null, "AddedLater": true });
        let role: AclRole = serde_json::from_value(role).unwrap();
        assert_eq!(role, AclRole { id: "1a".to_owned(), ..AclRole::default() });
    }
}
