//! The agent of a node: joins the cluster, keeps a session with the leader, runs and checks the allocations that the
//! servers assign, and reports their state.
//!
//! ```text
//!   servers <==session==> cluster --assignments--> allocs: manager --> runner per allocation --> supervisors, checks
//!                            |                                              |
//!                            +------routing------> net (DataPath) <--networks
//! ```
//!
//! The agent consists of several crates, so that they compile side by side:
//!
//! | crate | owns | uses, besides `agent-core` |
//! |---|---|---|
//! | `agent-core` | configuration, this machine's state, the session with the servers, health checks | |
//! | `agent-allocs` | allocations and their tasks, files and volumes | |
//! | `agent-registry` | services that programs register through Consul's API | |
//! | `agent-daemons` | the processes for DNS, HTTP ingress and the service mesh | |
//! | `agent-net` | the data path: BPF maps, uplink, overlay, network namespaces | daemons |
//! | `agent-traffic` | collecting and reporting traffic and resource usage | allocs, daemons |
//! | `agent-http` | the HTTP APIs and metrics | all but net |
//!
//! This crate starts them and gives each the handles that it needs (`runtime`). It also owns the node's start, shutdown,
//! move and removal (`lifecycle`, [`preflight`], [`doctor`], [`handover`], `purge`).
//!
//! An `async fn` is compiled in the crate that polls it. The entry points of long-running tasks therefore return boxed
//! futures, which keeps their code in the crate that defines them.
//!
//! Each piece of state is owned by one task: the session owns its stream and the choice of server, the manager the
//! table of allocations, a runner its allocation, and the data path its maps. Decisions are made by pure state
//! machines.
//!
//! When the agent exits, cleanly or not, everything that it started keeps running. The next start adopts the
//! supervisors, namespaces and pinned maps. Only [`purge()`] removes them. If the whole machine shuts down, the agent
//! stops the tasks before it exits.

pub mod doctor;
pub mod handover;
pub mod host_dns;
mod lifecycle;
pub mod preflight;
mod purge;
mod runtime;

pub use agent_allocs::host_volumes::{StoredVolume, stored_volumes};
pub use agent_core::config::{
    AgentConfig, AgentMode, ConsulConfig, DnsServerConfig, JoinRequest, LifecycleConfig, NomadServerPorts,
    ScriptChecks, VaultConfig,
};
pub use agent_core::{cluster, node};
pub use agent_http::{ApiState, Reloader, merge_with_server, router, with_metrics};
pub use agent_registry::{DefinitionError, validate_definitions};
pub use drivers::{DockerOptions, RegistryCredentials};
pub use ingress::{
    ClientCertificates, ExternalAuth, Matcher, Options as IngressOptions, Scheme as AuthScheme, Secure, Strategy,
    Tracing as IngressTracing, UpstreamLimits,
};
pub use purge::{PurgeError, check_data, detach, purge, purge_node, unknown_node_hint};
pub use runtime::{Agent, AgentError, Ended, Stop, hidden_main, run};
