//! Servers and the Raft configuration in the JSON form of Nomad's API.

use std::collections::BTreeMap;

api_struct! {
    /// `GET /v1/agent/members`.
    AgentMembers {
        server_name: String,
        server_region: String,
        #[serde(rename = "ServerDC")]
        server_dc: String,
        members: Vec<AgentMember>,
        /// The cluster's feature level. Each member's tag has the highest level that it supports.
        mesh_feature_level: u32,
    }
}

api_struct! {
    AgentMember {
        name: String,
        addr: String,
        port: u16,
        tags: BTreeMap<String, String>,
        status: String,
        protocol_min: u8,
        protocol_max: u8,
        protocol_cur: u8,
        delegate_min: u8,
        delegate_max: u8,
        delegate_cur: u8,
    }
}

api_struct! {
    RaftConfiguration {
        servers: Vec<RaftServer>,
        index: u64,
    }
}

api_struct! {
    RaftServer {
        #[serde(rename = "ID")]
        id: String,
        node: String,
        address: String,
        leader: bool,
        voter: bool,
        raft_protocol: String,
    }
}
