//! An empty crate, needed only for its manifest. It is built together with the binary, so that cargo selects
//! the same features of shared libraries for the binary, its docs, lints and tests, and compiles each library
//! only once.

// Cargo warns of a dependency that no code names.
use {otlp as _, portable_atomic as _, rand as _, regex_syntax as _, rustix as _, serde as _, tokio as _};
