//! Services in the JSON form of Nomad's API.

use model::{AllocId, Instance, NodeId};
use serde::{Serialize, Serializer};
use std::fmt::Display;

api_struct! {
    /// `GET /v1/services`: one entry per namespace.
    ServiceRegistrationListStub {
        namespace: String,
        services: Vec<ServiceStub>,
    }
}

api_struct! {
    ServiceStub {
        service_name: String,
        tags: Vec<String>,
        /// Not in Nomad: the worst health of its instances, or [`ServiceStub::DOWN`].
        mesh_status: String,
    }
}

impl ServiceStub {
    /// The status of a service that has lost all its instances.
    pub const DOWN: &str = "down";
}

/// `GET /v1/service/<name>`: one entry per instance. It borrows its strings, because one change is sent to every
/// blocking query, each time with all instances of the service.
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
    address: String,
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
            address: instance.advertised_text(),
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
