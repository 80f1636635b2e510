//! Conversions of nodes.

pub(crate) mod csi;
pub(crate) mod dynamic_volume;
mod event;
pub(crate) mod inventory;
mod left;
pub(crate) mod pressure;
mod volume_data;

use super::{enum_pairs, message};
use crate::pb;
use model::{Drain, DrainStatus, DriverStatus, Eligibility, LastDrain, Node, NodeResources, NodeStatus};

message! {
    Node = pb::Node {
        id, name, datacenter, pool, class, address, attributes, meta, resources, inventory with omit_default, drivers,
        status, eligibility, drain, last_drain, events, pressure with omit_default, epoch, blocks, version,
        status_changed_at, created_at_index, modified_at_index,
    }
}

message! { Drain = pb::Drain { started_at, deadline, ignore_system } }

message! {
    LastDrain = pb::LastDrain { started_at, updated_at, status, meta, authors with omit_default, is_superseded }
}

message! { NodeResources = pb::NodeResources { cpu_mhz, memory_mb, disk_mb } }

message! { DriverStatus = pb::DriverStatus { detected, healthy, description } }

enum_pairs!(NodeStatus, pb::NodeStatus, Initializing, Ready, Suspect, Disconnected, Down);
enum_pairs!(DrainStatus, pb::DrainStatus, Draining, Complete, Canceled);
enum_pairs!(Eligibility, pb::Eligibility, Eligible, Ineligible);
