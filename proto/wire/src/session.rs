//! The session between an agent and the leading server.
//!
//! ```text
//! agent                     server
//!   Hello            ->
//!                    <-     Welcome | NotLeader | Refused
//!   Heartbeat, Allocs, Services, ServiceChanges, Probes, Trusted, RoutingReceived  ->
//!                    <-     Allocations, Routing (full or delta, newest wins), OpenTunnel, Trust
//! ```
//!
//! Requests that only the node can answer do not use the session: `OpenTunnel` asks the agent to open a
//! separate connection for one.

use crate::convert::node::pressure;
use crate::convert::scalar::UuidType;
use crate::convert::{
    ConvertError, ConvertErrorKind, FieldContext, Result, ToModel, ToPb, all, decoded, digest, from_alloc_set, list,
    optional, present, required, span, to_alloc_set, to_digest, to_span, to_uuid, uuid,
};
use crate::pb;
use crate::pb::agent_message::Message as PbAgent;
use crate::pb::server_message::Message as PbServer;
use cluster_state::ServerRecord;
use model::{
    AllocId, AllocUpdate, Allocation, Generation, Node, NodeId, RegistrationChanges, Registrations, RoutingDelta,
    RoutingSnapshot,
};
use prost::Message;
use std::net::SocketAddr;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq)]
pub enum AgentMessage {
    /// The first message of every session.
    Hello(Box<Hello>),
    Heartbeat {
        /// The routing that the node's data path has applied. `None` from agents of earlier releases.
        applied_routing: Option<Generation>,
        /// `None` while the node has no part in the service mesh.
        mesh: Option<model::MeshReport>,
        /// The resources that the machine is short of. Whether that blocks placements is not the agent's to say.
        pressure: model::Pressure,
    },
    /// How a daemon has ended, and its last lines.
    DaemonCrash(String),
    /// What the agent has repaired.
    Repair(String),
    BackupProblem(String),
    Allocs(Vec<AllocUpdate>),
    /// Acknowledges routing that was [compressed](crate::chunks::compress).
    RoutingReceived,
    /// All services and checks that are registered at the agent.
    Services(Registrations),
    /// What has changed since the last message about them.
    ServiceChanges(RegistrationChanges),
    /// What this node knows about the peers that it probes.
    Probes {
        answering: Vec<NodeId>,
        unreachable: Vec<NodeId>,
        /// The node is about to take its own link down for a moment.
        expects_link_gap: bool,
    },
    /// The certificate authorities that this node now trusts, as SHA-256 digests of their certificates. Answers
    /// [`ServerMessage::Trust`], and is repeated when the node's own certificate is from the first of them.
    Trusted {
        authorities: Vec<[u8; 32]>,
        is_renewed: bool,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub struct Hello {
    pub version: String,
    pub feature_level: u32,
    /// Contains the epoch of this start of the agent.
    pub node: Node,
    /// Reports on the node's allocations. If they are too many for one message, the others follow as
    /// [`AgentMessage::Allocs`].
    pub allocs: Vec<AllocUpdate>,
    /// Only in answer to [`ServerMessage::RecordsWanted`].
    pub records: Option<model::NodeRecords>,
    /// The agent has lost its state file, so `records` does not say which allocations have ended.
    pub lacks_allocs: bool,
    /// Of the node's last routing, also from before the agent started. Zero if that is not known.
    pub last_generation: Generation,
    /// `None` from agents of earlier releases, which neither resume nor check digests.
    pub resume: Option<Resume>,
}

/// What an agent has from its earlier sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resume {
    /// The epoch of the first hello since the agent started. A registration of this or a later epoch is its own.
    pub first_epoch: model::Epoch,
    /// `None` if it needs the whole routing.
    pub routing: Option<Generation>,
    /// The last session ended because a periodic check found its routing wrong.
    pub had_wrong_routing: bool,
}

#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "a message is taken apart right after it is decoded")]
pub enum ServerMessage {
    Welcome {
        feature_level: u32,
        heartbeat_interval: Duration,
        servers: Vec<SocketAddr>,
        /// Names the owner of backup stores. Empty from servers of 0.5.0.
        cluster_id: String,
    },
    NotLeader {
        leader: Option<SocketAddr>,
    },
    Refused {
        reason: String,
    },
    /// The agent has to try again with an epoch above `known`.
    EpochTooLow {
        known: model::Epoch,
        reason: String,
    },
    /// The agent has to try again with its records.
    RecordsWanted,
    /// All allocations of the node that are not terminal, including those that are to stop.
    Allocations {
        generation: Generation,
        allocs: Vec<Allocation>,
    },
    Routing(RoutingSnapshot),
    /// Changes since the state of generation `base`.
    RoutingDelta(RoutingDelta),
    AllocationsDelta {
        base: Generation,
        generation: Generation,
        /// New or changed allocations.
        allocs: Vec<Allocation>,
        removed: Vec<AllocId>,
    },
    /// A request for this node is waiting. The agent must open a connection on which it is forwarded.
    OpenTunnel {
        id: u64,
    },
    /// The certificate authorities that the node must trust from now on; the first one signs. An agent whose
    /// certificate is from another one requests a new one within the given time.
    Trust {
        certificates_der: Vec<Vec<u8>>,
        renew_within: Duration,
    },
}

/// The size of a message as it is sent.
pub fn encoded_len(message: &pb::AgentMessage) -> usize {
    message.encoded_len()
}

impl From<&AgentMessage> for pb::AgentMessage {
    fn from(message: &AgentMessage) -> Self {
        Self { message: Some(to_agent_message(message)), sent_at: 0 }
    }
}

impl From<AgentMessage> for pb::AgentMessage {
    fn from(message: AgentMessage) -> Self {
        Self::from(&message)
    }
}

impl TryFrom<pb::AgentMessage> for AgentMessage {
    type Error = ConvertError;

    fn try_from(message: pb::AgentMessage) -> Result<Self> {
        Ok(match present(message.message, "message")? {
            PbAgent::Hello(hello) => AgentMessage::Hello(Box::new(hello.to_model().at("hello")?)),
            PbAgent::Heartbeat(heartbeat) => AgentMessage::Heartbeat {
                applied_routing: heartbeat.applied_routing.map(Generation),
                mesh: crate::convert::optional(heartbeat.mesh, "heartbeat.mesh")?,
                // A newer agent may measure more resources.
                pressure: model::Pressure {
                    kinds: heartbeat.pressure.into_iter().filter_map(|kind| pressure::kind(kind).ok()).collect(),
                    users: heartbeat.resource_users.into_iter().filter_map(|user| pressure::user(user).ok()).collect(),
                    blocks_placements: false,
                },
            },
            PbAgent::RoutingReceived(_) => AgentMessage::RoutingReceived,
            PbAgent::Repair(message) => AgentMessage::Repair(message),
            PbAgent::BackupProblem(message) => AgentMessage::BackupProblem(message),
            PbAgent::DaemonCrash(message) => AgentMessage::DaemonCrash(message),
            PbAgent::Allocs(report) => AgentMessage::Allocs(list(report.updates, "allocs.updates")?),
            PbAgent::Services(report) => AgentMessage::Services(Registrations {
                services: list(report.services, "services")?,
                checks: list(report.checks, "checks")?,
            }),
            PbAgent::ServiceChanges(changes) => AgentMessage::ServiceChanges(changes.to_model().at("service_changes")?),
            PbAgent::Probes(report) => AgentMessage::Probes {
                answering: uuids(&report.answering, "probes.answering")?,
                unreachable: uuids(&report.unreachable, "probes.unreachable")?,
                expects_link_gap: report.expects_link_gap,
            },
            PbAgent::Trusted(trusted) => {
                let authorities = trusted.authorities.iter().map(|bytes| digest(bytes, "trusted.authorities"));
                AgentMessage::Trusted {
                    authorities: authorities.collect::<Result<_>>()?,
                    is_renewed: trusted.is_renewed,
                }
            }
        })
    }
}

fn to_agent_message(message: &AgentMessage) -> PbAgent {
    match message {
        AgentMessage::Hello(hello) => PbAgent::Hello(hello.to_pb()),
        AgentMessage::Heartbeat { applied_routing, mesh, pressure } => PbAgent::Heartbeat(pb::Heartbeat {
            pressure: pressure::to_kinds(&pressure.kinds),
            resource_users: pressure::to_users(&pressure.users),
            applied_routing: applied_routing.map(|generation| generation.0),
            mesh: mesh.as_ref().map(ToPb::to_pb),
        }),
        AgentMessage::RoutingReceived => PbAgent::RoutingReceived(pb::RoutingReceived {}),
        AgentMessage::Repair(message) => PbAgent::Repair(message.clone()),
        AgentMessage::BackupProblem(message) => PbAgent::BackupProblem(message.clone()),
        AgentMessage::DaemonCrash(message) => PbAgent::DaemonCrash(message.clone()),
        AgentMessage::Probes { answering, unreachable, expects_link_gap } => PbAgent::Probes(pb::ProbeReport {
            expects_link_gap: *expects_link_gap,
            unreachable: unreachable.iter().map(|id| to_uuid(id.0)).collect(),
            answering: answering.iter().map(|id| to_uuid(id.0)).collect(),
        }),
        AgentMessage::Trusted { authorities, is_renewed } => PbAgent::Trusted(pb::Trusted {
            authorities: authorities.iter().map(to_digest).collect(),
            is_renewed: *is_renewed,
        }),
        AgentMessage::Services(Registrations { services, checks }) => {
            PbAgent::Services(pb::NodeServices { services: all(services), checks: all(checks) })
        }
        AgentMessage::ServiceChanges(changes) => PbAgent::ServiceChanges(changes.to_pb()),
        AgentMessage::Allocs(updates) => PbAgent::Allocs(pb::AllocReport { updates: all(updates) }),
    }
}

impl ToPb<pb::Hello> for Hello {
    fn to_pb(&self) -> pb::Hello {
        pb::Hello {
            version: self.version.clone(),
            feature_level: self.feature_level,
            node: Some(self.node.to_pb()),
            allocs: all(&self.allocs),
            records: self.records.as_ref().map(ToPb::to_pb),
            // Servers of 0.5.0 ask for both.
            accepts_routing_deltas: true,
            accepts_compressed_routing: true,
            lacks_allocs: self.lacks_allocs,
            last_generation: self.last_generation.0,
            resume: self.resume.map(|resume| pb::Resume {
                first_epoch: resume.first_epoch.0,
                routing_generation: resume.routing.map_or(0, |generation| generation.0),
                had_wrong_routing: resume.had_wrong_routing,
            }),
        }
    }
}

impl ToModel<Hello> for pb::Hello {
    fn to_model(self) -> Result<Hello> {
        Ok(Hello {
            version: self.version,
            feature_level: self.feature_level,
            node: required(self.node, "node")?,
            allocs: list(self.allocs, "allocs")?,
            records: optional(self.records, "records")?,
            lacks_allocs: self.lacks_allocs,
            last_generation: Generation(self.last_generation),
            resume: self.resume.map(|resume| Resume {
                first_epoch: model::Epoch(resume.first_epoch),
                routing: (resume.routing_generation != 0).then_some(Generation(resume.routing_generation)),
                had_wrong_routing: resume.had_wrong_routing,
            }),
        })
    }
}

impl From<&ServerMessage> for pb::ServerMessage {
    fn from(message: &ServerMessage) -> Self {
        Self { message: Some(to_server_message(message)) }
    }
}

impl From<ServerMessage> for pb::ServerMessage {
    fn from(message: ServerMessage) -> Self {
        Self::from(&message)
    }
}

impl TryFrom<pb::ServerMessage> for ServerMessage {
    type Error = ConvertError;

    fn try_from(message: pb::ServerMessage) -> Result<Self> {
        Ok(match present(message.message, "message")? {
            PbServer::Welcome(welcome) => from_welcome(welcome).at("welcome")?,
            PbServer::NotLeader(reply) => ServerMessage::NotLeader { leader: optional(reply.leader, "leader")? },
            PbServer::Refused(pb::Refused { wants_records: true, .. }) => ServerMessage::RecordsWanted,
            PbServer::Refused(pb::Refused { reason, known_epoch: None, .. }) => ServerMessage::Refused { reason },
            PbServer::Refused(pb::Refused { reason, known_epoch: Some(known), .. }) => {
                ServerMessage::EpochTooLow { known: model::Epoch(known), reason }
            }
            PbServer::Allocations(push) => from_push(push).at("allocations")?,
            PbServer::Routing(encoded) => {
                ServerMessage::Routing(decoded::<pb::RoutingSnapshot, _>(encoded, "routing")?)
            }
            PbServer::RoutingDelta(encoded) => {
                ServerMessage::RoutingDelta(decoded::<pb::RoutingDelta, _>(encoded, "routing_delta")?)
            }
            PbServer::RoutingChunk(_)
            | PbServer::CompressedRouting(_)
            | PbServer::Large(_)
            | PbServer::LargeChunk(_) => {
                return Err(ConvertError::new(
                    "message",
                    ConvertErrorKind::Invalid("unexpected chunk outside a chunked message"),
                ));
            }
            PbServer::AllocationsDelta(delta) => from_delta(delta).at("allocations_delta")?,
            PbServer::OpenTunnel(open) => ServerMessage::OpenTunnel { id: open.id },
            PbServer::Trust(trust) => ServerMessage::Trust {
                certificates_der: trust.certificates_der,
                renew_within: span(trust.renew_within, "trust.renew_within")?,
            },
        })
    }
}

fn to_server_message(message: &ServerMessage) -> PbServer {
    match message {
        ServerMessage::Welcome { feature_level, heartbeat_interval, servers, cluster_id } => {
            PbServer::Welcome(pb::Welcome {
                cluster_id: cluster_id.clone(),
                feature_level: *feature_level,
                heartbeat_interval: Some(to_span(*heartbeat_interval)),
                servers: all(servers),
                // Agents of 0.5.0 read it.
                server_level: cluster_state::FEATURE_LEVEL,
            })
        }
        ServerMessage::NotLeader { leader } => {
            PbServer::NotLeader(pb::NotLeader { leader: leader.as_ref().map(ToPb::to_pb) })
        }
        ServerMessage::Refused { reason } => {
            PbServer::Refused(pb::Refused { reason: reason.clone(), known_epoch: None, wants_records: false })
        }
        ServerMessage::RecordsWanted => PbServer::Refused(pb::Refused { wants_records: true, ..Default::default() }),
        ServerMessage::EpochTooLow { known, reason } => {
            PbServer::Refused(pb::Refused { reason: reason.clone(), known_epoch: Some(known.0), wants_records: false })
        }
        ServerMessage::Allocations { generation, allocs } => {
            PbServer::Allocations(pb::AllocationsPush { generation: generation.0, allocs: Some(to_alloc_set(allocs)) })
        }
        ServerMessage::Routing(routing) => PbServer::Routing(routing.to_pb().encode_to_vec().into()),
        ServerMessage::RoutingDelta(delta) => PbServer::RoutingDelta(delta.to_pb().encode_to_vec().into()),
        ServerMessage::AllocationsDelta { base, generation, allocs, removed: gone } => {
            PbServer::AllocationsDelta(pb::AllocationsDelta {
                base: base.0,
                generation: generation.0,
                allocs: Some(to_alloc_set(allocs)),
                gone: gone.iter().map(|id| to_uuid(id.0)).collect(),
            })
        }
        ServerMessage::OpenTunnel { id } => PbServer::OpenTunnel(pb::OpenTunnel { id: *id }),
        ServerMessage::Trust { certificates_der, renew_within } => PbServer::Trust(pb::Trust {
            certificates_der: certificates_der.clone(),
            renew_within: Some(to_span(*renew_within)),
        }),
    }
}

fn from_welcome(welcome: pb::Welcome) -> Result<ServerMessage> {
    Ok(ServerMessage::Welcome {
        feature_level: welcome.feature_level,
        heartbeat_interval: span(welcome.heartbeat_interval, "heartbeat_interval")?,
        servers: list(welcome.servers, "servers")?,
        cluster_id: welcome.cluster_id,
    })
}

fn from_push(push: pb::AllocationsPush) -> Result<ServerMessage> {
    let allocs = from_alloc_set(present(push.allocs, "allocs")?).at("allocs")?;
    Ok(ServerMessage::Allocations { generation: Generation(push.generation), allocs })
}

fn from_delta(delta: pb::AllocationsDelta) -> Result<ServerMessage> {
    Ok(ServerMessage::AllocationsDelta {
        base: Generation(delta.base),
        generation: Generation(delta.generation),
        allocs: from_alloc_set(present(delta.allocs, "allocs")?).at("allocs")?,
        removed: uuids(&delta.gone, "gone")?,
    })
}

fn uuids<T: UuidType>(ids: &[Vec<u8>], field: &str) -> Result<Vec<T>> {
    ids.iter().map(|id| uuid(id, field)).collect()
}

/// Conversions for gRPC handlers of values that are not part of the session.
impl From<&ServerRecord> for pb::ServerRecord {
    fn from(server: &ServerRecord) -> Self {
        server.to_pb()
    }
}

impl TryFrom<pb::ServerRecord> for ServerRecord {
    type Error = ConvertError;

    fn try_from(server: pb::ServerRecord) -> Result<Self> {
        server.to_model()
    }
}

impl From<model::Role> for pb::Role {
    fn from(role: model::Role) -> Self {
        role.to_pb()
    }
}

impl TryFrom<pb::Role> for model::Role {
    type Error = ConvertError;

    fn try_from(role: pb::Role) -> Result<Self> {
        role.to_model()
    }
}

/// Bytes of a tunnel, after its first message.
impl From<Vec<u8>> for pb::TunnelPart {
    fn from(data: Vec<u8>) -> Self {
        Self { data, id: None, node_id: None }
    }
}

impl From<pb::TunnelPart> for Vec<u8> {
    fn from(part: pb::TunnelPart) -> Self {
        part.data
    }
}
