//! Macros that define the API's JSON types.

/// Defines a struct with public fields, whose JSON names are in PascalCase. Absent fields get their defaults.
macro_rules! api_struct {
    ($(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty),* $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub struct $name {
            $($(#[$field_doc])* pub $field: $type,)*
        }
    };
}

/// Defines a struct with Nomad's field names. `remote` makes the derived code inherent functions, so that
/// field names can be normalized first.
macro_rules! nomad_struct {
    ($(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty),* $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(default, rename_all = "PascalCase", remote = "Self")]
        pub struct $name {
            $($(#[$field_doc])* pub $field: Option<$type>,)*
            #[serde(flatten)]
            pub others: $crate::UnknownFields,
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                $name::serialize(self, serializer)
            }
        }

        impl $name {
            /// Not generic, so that its large code is compiled once, and not in every crate that reads a job.
            #[inline(never)]
            fn from_fields(input: $crate::UnknownFields) -> Result<Self, serde_json::Error> {
                static FIELDS: std::sync::LazyLock<serde_json::Value> =
                    std::sync::LazyLock::new(|| serde_json::json!($name::default()));
                $name::deserialize(serde_json::Value::Object($crate::job::normalize_keys(&FIELDS, input)))
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Self::from_fields(serde::Deserialize::deserialize(deserializer)?).map_err(serde::de::Error::custom)
            }
        }
    };
}
