//! The agent of a node: joins the cluster, keeps a session with the leader, runs and checks the allocations that the
//! servers assign, and reports their state.
//!
//! ```text
//!   servers <==session==> cluster --assignments--> allocs: manager --> runner per allocation --> supervisors, checks
//!                            |                                              |
//!                            +------routing------> net (DataPath) <--networks
//! ```
//!
//! Modules import only from those above them:
//!
//! | module | owns |
//! |---|---|
//! | [`util`], [`config`] | helpers, and the configuration as plain values |
//! | [`datapath`] | the trait through which all others use the data path |
//! | [`node`] | this machine: data directory, state file, fingerprint |
//! | [`cluster`] | enrollment, the session, RPCs to the servers |
//! | [`checks`] | health checks |
//! | [`daemons`] | the processes for DNS, HTTP ingress and the service mesh |
//! | [`net`] | the data path: BPF maps, uplink, overlay, network namespaces |
//! | [`allocs`] | allocations and their tasks, files and volumes |
//! | `registry` | services that programs register through Consul's API |
//! | `http` | the HTTP APIs and metrics |
//! | `lifecycle`, [`preflight`], [`doctor`], `purge` | the node's start, shutdown and removal |
//! | `runtime` | starts all of these, and gives each the handles that it needs |
//!
//! Each piece of state is owned by one task: the session owns its stream and the choice of server, the manager the
//! table of allocations, a runner its allocation, and the data path its maps. Decisions are made by pure state
//! machines.
//!
//! When the agent exits, cleanly or not, everything that it started keeps running. The next start adopts the
//! supervisors, namespaces and pinned maps. Only [`purge()`] removes them. If the whole machine shuts down, the agent
//! stops the tasks before it exits.

pub mod allocs;
pub mod checks;
pub mod cluster;
pub mod config;
pub mod daemons;
pub mod datapath;
pub mod doctor;
mod http;
mod lifecycle;
pub mod net;
pub mod node;
pub mod preflight;
mod purge;
mod registry;
mod runtime;
pub mod util;

pub use self::config::{
    AgentConfig, CniDirectories, GcLimits, HostLabel, LifecycleConfig, NetworkRule, NodeLimits, Recursion, Telemetry,
    VaultConfig,
};
pub use drivers::daemon::DaemonDir;
pub use drivers::{DockerOptions, RegistryCredentials};
pub use http::{ApiState, Reloader, router, with_metrics};
pub use ingress::{ExternalAuth, Matcher, Options as IngressOptions, Scheme as AuthScheme, Secure, Strategy};
pub use purge::{PurgeError, check_data, detach, kill_tasks, purge, purge_node};
pub use runtime::{Agent, AgentError, hidden_main, run};
