//! An instance of a service, as Nomad's API shows it. It borrows its texts: one change is answered to every client that
//! waits for it, each time with all instances of the service.

use model::{AllocId, Instance, NodeId};
use serde::{Serialize, Serializer};
use std::fmt::Display;
use std::net::IpAddr;

/// `GET /v1/service/<name>`: one entry per instance.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceRegistration<'a> {
    #[serde(rename = "ID")]
    id: String,
    service_name: &'a str,
    namespace: &'a str,
    #[serde(rename = "NodeID", serialize_with = "as_text")]
    node_id: NodeId,
    datacenter: &'a str,
    #[serde(rename = "JobID")]
    job_id: &'a str,
    #[serde(rename = "AllocID", serialize_with = "as_text")]
    alloc_id: AllocId,
    tags: &'a [String],
    address: IpAddr,
    port: u16,
    /// `passing`, `warning` or `critical`. Clients of Nomad do not know this field.
    mesh_status: &'a str,
    create_index: u64,
    modify_index: u64,
}

impl<'a> From<&'a Instance> for ServiceRegistration<'a> {
    fn from(instance: &'a Instance) -> Self {
        Self {
            id: instance.id(),
            service_name: instance.service_name(),
            namespace: instance.namespace(),
            node_id: instance.node_id,
            datacenter: &instance.datacenter,
            job_id: instance.job_id.name(),
            alloc_id: instance.alloc_id,
            tags: &instance.tags,
            address: instance.advertised_addr().ip(),
            port: instance.advertised_addr().port(),
            mesh_status: instance.health.as_str(),
            create_index: instance.modified_at_index.0,
            modify_index: instance.modified_at_index.0,
        }
    }
}

fn as_text<S: Serializer>(value: &impl Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}
