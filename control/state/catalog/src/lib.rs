//! The catalog: the replicated state of the cluster, changed only by commands.
//!
//! [`Catalog::apply`] is the state machine that every server runs over the same log, so it uses no
//! clock and no randomness and iterates over ordered maps only. The maps are persistent ([`imbl`]):
//! a clone is cheap and is an immutable snapshot. Readers and the scheduler use such snapshots
//! while the next commands are applied.
//!
//! ```text
//!   Raft log ──> apply ──> tables ──derive──> service instances ──> routing() to every agent
//!                            └──> image() <──> from_image() for snapshots
//! ```
//!
//! # Subjects
//!
//! The tables are grouped by subject. Each subject is a struct in a folder of its own name, and readers get it from the
//! accessor of that name: `catalog.jobs().get(id)`.
//!
//! | subject | tables |
//! |---|---|
//! | [`Cluster`] | servers, join tokens, certificate authorities, signing keys, settings, node pools, user events |
//! | [`Nodes`] | nodes with their status and address blocks |
//! | [`Jobs`] | jobs with their versions, tags, scaling events and change history |
//! | [`Evals`] | evaluations |
//! | [`Allocs`] | allocations, and the resources that they use on each node |
//! | [`Deployments`] | deployments |
//! | [`Services`] | service instances, virtual addresses, prepared queries |
//! | [`Registrations`] | services and checks without an allocation: those of agents and of external nodes |
//! | [`Mesh`] | service mesh settings, config entries, intentions |
//! | [`Store`] | keys, lock sessions, variables |
//! | [`Volumes`] | CSI volumes, dynamic host volumes |
//! | [`Namespaces`] | namespaces, quotas and their usage |
//! | [`Acl`] | tokens, policies and roles of both APIs, auth methods, binding rules |
//! | [`Regions`] | links to other regions, imported services |
//! | `addresses` | address pools, and the services that have each address |
//! | `route_owners` | the namespace that has each host and port |
//!
//! A subject's tables are private to its folder. A command that writes one subject is a method of that subject, and
//! takes what else it reads as arguments. An operation that spans subjects, such as stopping a job, is a method of
//! [`Catalog`]. It is in the folder of the subject that it is about, and reaches the others through their methods.
//!
//! The remaining modules work on all subjects: `apply` dispatches commands, `cas` and `attribution` run before and
//! after them, `gc` collects garbage, `snapshot` saves and restores, `routing` derives what agents need, and `watch`
//! tells readers what changed.

mod acl;
mod addresses;
mod adoption;
mod allocs;
mod apply;
mod attribution;
mod cas;
mod cluster;
mod deployments;
mod evals;
mod features;
mod gc;
mod initial_level;
mod jobs;
mod mesh;
mod namespaces;
mod nodes;
mod refusals;
mod regions;
mod registrations;
mod route_owners;
mod routing;
mod secondary_index;
mod services;
mod snapshot;
mod store;
#[cfg(test)]
mod tests;
mod volumes;
mod watch;

pub use acl::{Acl, ReplicationPlan};
pub use allocs::Allocs;
pub use cluster::{Cluster, SERVICE_CERTIFICATE_VALIDITY_MAX};
pub use deployments::Deployments;
pub use evals::Evals;
pub use jobs::Jobs;
pub use mesh::Mesh;
pub use namespaces::Namespaces;
pub use nodes::Nodes;
pub use regions::Regions;
pub use registrations::Registrations;
pub use route_owners::RouteRefusal;
pub use routing::Routing;
pub use services::{Declaration, Services};
pub use store::{LockTimers, Store};
pub use volumes::Volumes;
pub use watch::changes::{Change, Row};
pub use watch::feed::{Batch, Feed, Lagged};
pub use watch::removal_indexes::RemovalIndexes;

use apply::ApplyContext;
use model::Index;
use snapshot::chunked_restore::RestoreChunks;
use watch::modify_indexes::ModifyIndexes;

/// The cluster's state as of [`Catalog::index`]. Cloning is cheap and gives an immutable snapshot.
#[derive(Clone, Debug)]
pub struct Catalog {
    index: Index,
    feature_level: u32,

    cluster: Cluster,
    nodes: Nodes,
    jobs: Jobs,
    evals: Evals,
    allocs: Allocs,
    deployments: Deployments,
    services: Services,
    registrations: Registrations,
    mesh: Mesh,
    store: Store,
    volumes: Volumes,
    namespaces: Namespaces,
    acl: Acl,
    regions: Regions,
    route_owners: route_owners::RouteOwners,
    addresses: addresses::AddressBook,

    indexes: ModifyIndexes,
    removals: RemovalIndexes,
    pending_restore: Option<RestoreChunks>,
    /// The index at which the state was last replaced by a snapshot. It is not part of the image: it only tells this
    /// process's readers to read everything again.
    restored_at: Index,
}

impl Default for Catalog {
    fn default() -> Self {
        Self {
            index: Index::default(),
            feature_level: features::INITIAL,
            cluster: Cluster::default(),
            nodes: Nodes::default(),
            jobs: Jobs::default(),
            evals: Evals::default(),
            allocs: Allocs::default(),
            deployments: Deployments::default(),
            services: Services::default(),
            registrations: Registrations::default(),
            mesh: Mesh::default(),
            store: Store::default(),
            volumes: Volumes::default(),
            namespaces: Namespaces::default(),
            acl: Acl::default(),
            regions: Regions::default(),
            route_owners: Default::default(),
            addresses: Default::default(),
            indexes: ModifyIndexes::default(),
            removals: RemovalIndexes::default(),
            pending_restore: None,
            restored_at: Index::default(),
        }
    }
}

impl Catalog {
    /// The index of the last applied log entry.
    pub fn index(&self) -> Index {
        self.index
    }

    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    pub fn jobs(&self) -> &Jobs {
        &self.jobs
    }

    pub fn evals(&self) -> &Evals {
        &self.evals
    }

    pub fn allocs(&self) -> &Allocs {
        &self.allocs
    }

    pub fn deployments(&self) -> &Deployments {
        &self.deployments
    }

    pub fn services(&self) -> &Services {
        &self.services
    }

    pub fn registrations(&self) -> &Registrations {
        &self.registrations
    }

    pub fn mesh(&self) -> &Mesh {
        &self.mesh
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    pub fn volumes(&self) -> &Volumes {
        &self.volumes
    }

    pub fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    pub fn acl(&self) -> &Acl {
        &self.acl
    }

    pub fn regions(&self) -> &Regions {
        &self.regions
    }

    pub fn removals(&self) -> &RemovalIndexes {
        &self.removals
    }
}
