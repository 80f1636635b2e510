//! The JSON bodies of Consul's HTTP API, shared by the servers' handlers, the agent and the CLI.
//!
//! Responses have every field that Consul's clients decode, also those that are always empty here. A field that only
//! some routes send is an `Option` that is left out. Requests are read with `http_util::read_body`, which matches field
//! names as Go does.

pub mod acl;
mod agent;
mod catalog;
mod connect;
mod event;
mod extras;
mod health;
mod intention;
mod kv;
mod prepared_query;
mod registration;
mod selection;
mod service;
mod session;
mod style;
mod txn;

pub use agent::{AgentConfig, AgentMember, AgentSelf, AgentServiceHealth, AgentVersion};
pub use catalog::{
    CatalogCheckRequest, CatalogDeregistration, CatalogNode, CatalogNodeRequest, CatalogNodeServices,
    CatalogRegistration, CatalogService, CatalogServiceRequest, Node, NodeSummary, ServiceSummary,
};
pub use connect::{
    Authorization, AuthorizeRequest, CaConfiguration, CaRoot, CaRoots, GatewayService, LeafCertificate, LeafRequest,
    ServiceName, SignedLeaf, colon_hex,
};
pub use event::UserEvent;
pub use extras::{CONNECT_PROXY, ExtrasError, Locality, ServiceExtras, ServicePort, pascal_case, pascal_case_keys};
pub use health::{
    HealthCheck, InvalidStatus, NODE_CHECK_ID, READS_ALL_HEADER, ServiceEntry, TOKEN_TTL_HEADER, parse_status,
};
pub use intention::{Intention, IntentionCheck, IntentionRequest};
pub use kv::KvPair;
pub use prepared_query::{
    FailoverRequest, FailoverTarget, PreparedQuery, PreparedQueryRequest, QueryDns, QueryExecution, QueryExplanation,
    QueryFailover, QueryService, QueryServiceRequest, QueryTemplate,
};
pub use registration::{CheckRegistration, CheckUpdate, ServiceRegistration, StrictAddress, StrictWeights};
pub use selection::{InstanceFilter, Near, is_near_agent};
pub use service::{InstanceDetails, Service, ServiceAddress, VIRTUAL_ADDRESS, Weights};
pub use session::{Session, SessionRequest, SessionServiceCheck};
pub use style::{Nullable, Style};
pub use txn::{TxnCheckOp, TxnError, TxnKvOp, TxnNodeOp, TxnOp, TxnResponse, TxnResult, TxnServiceOp};

use serde::{Deserialize, Deserializer, Serialize};

/// The response to the creation of a session or a prepared query.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Created {
    #[serde(rename = "ID")]
    pub id: String,
}

/// What Consul says about a read in the bodies of a few responses, besides their headers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryMeta {
    /// Always 0, as in Consul.
    pub index: u64,
    /// Nanoseconds.
    pub last_contact: u64,
    pub known_leader: bool,
    pub consistency_level: String,
}

/// `{}`, for objects that only Consul itself fills.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmptyObject {}

/// Go encodes empty lists and maps as `null`.
fn or_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(deserializer: D) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}
