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
//! | `traffic` | traffic and resource usage: collecting them, and reporting them to the servers |
//! | `http` | the HTTP APIs and metrics |
//! | `lifecycle`, [`preflight`], [`doctor`], [`handover`], `purge` | the node's start, shutdown, move and removal |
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
pub mod handover;
mod http;
mod lifecycle;
pub mod net;
pub mod node;
pub mod preflight;
mod purge;
mod registry;
mod runtime;
mod traffic;
pub mod util;

pub use self::config::{
    AgentConfig, AgentMode, CniDirectories, DynamicVolumes, GcLimits, HostLabel, JoinRequest, LifecycleConfig,
    NetworkRule, NodeLimits, Recursion, Telemetry, VaultConfig,
};
pub use self::config::{ConsulConfig, Definition, NomadServerPorts, ScriptChecks};
pub use daemon::DaemonDir;
pub use drivers::{DockerOptions, RegistryCredentials};
pub use http::{ApiState, Reloader, merge_with_server, router, with_metrics};
pub use http_util::{ListenerOptions, UnixSocket};
pub use ingress::{
    ExternalAuth, Matcher, Options as IngressOptions, Scheme as AuthScheme, Secure, Strategy, Tracing as IngressTracing,
};
pub use pki::{JoinCertificate, JoinKey, JoinSecrets};
pub use purge::{PurgeError, check_data, detach, kill_tasks, purge, purge_node};
pub use registry::DefinitionError;
pub use runtime::{Agent, AgentError, Ended, Stop, hidden_main, run};
