//! Servers in an Auto Scaling group, which all boot with the same configuration and without a secret.
//!
//! ```text
//!   start:   cluster secret <──> Secrets Manager      the first server generates it
//!   first:   seal key ─────────> Secrets Manager      if there is one already, nobody creates a cluster
//!   leader:  join token, management token ──> Secrets Manager ──> nodes, operators
//!            public keys of workload identities ──> S3 ──> STS
//!   each:    a voter ──> launch hook;   termination notice ──> leave Raft ──> termination hook
//! ```

pub(crate) mod bootstrap;
pub(crate) mod jwks;
pub(crate) mod lifecycle;
pub(crate) mod publish;
