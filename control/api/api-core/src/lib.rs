//! What the handlers of the servers' HTTP API share. The handlers themselves are in `api-nomad`, `api-consul` and
//! `api-mesh`, which do not depend on each other and so compile side by side. `http-api` joins their routes.
//!
//! A module imports only from those listed after it:
//!
//! | module | contents |
//! |---|---|
//! | [`routes`] | the types and macros with which a crate declares its routes |
//! | [`access`] | the ACL routes that Nomad's and Consul's APIs answer alike |
//! | [`operator`] | Raft, autopilot and snapshots, for both APIs |
//! | [`views`] | the JSON forms of records that more than one API returns |
//! | [`lookup`] | finding the job, allocation, evaluation, deployment or node that a request names |
//! | [`node_client`], [`region_client`], [`federation`] | requests to nodes and to other regions |
//! | [`tokens`] | the secrets and expiration of new ACL tokens |
//! | [`config_entries`] | reading, authorizing and committing config entries and intentions |
//! | [`response`] | blocking queries, filtering and pagination |
//! | [`request`] | extractors and parsers |

pub mod access;
pub mod config_entries;
pub mod federation;
pub mod lookup;
pub mod node_client;
pub mod operator;
pub mod region_client;
pub mod request;
pub mod response;
pub mod routes;
pub mod tokens;
pub mod views;
