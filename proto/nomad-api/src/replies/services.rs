//! Service registrations.

use super::reply;

reply! {
    /// An element of `GET /v1/service/<name>`: the owned form of [`crate::ServiceRegistration`].
    ServiceInstance {
        #[serde(rename = "ID")]
        id: String,
        service_name: String,
        namespace: String,
        #[serde(rename = "NodeID")]
        node_id: String,
        datacenter: String,
        #[serde(rename = "JobID")]
        job_id: String,
        #[serde(rename = "AllocID")]
        alloc_id: String,
        tags: Vec<String>,
        address: String,
        port: u16,
        mesh_status: String,
        create_index: u64,
        modify_index: u64,
    }
}
