//! Encoding of the catalog's image, with a format version of its own.

use crate::convert::scalar::{ip, to_ip};
use crate::convert::{
    ConvertError, ConvertErrorKind, FieldContext, ReadTables as Shared, ToModel, ToPb, all, enum_pairs, enumeration,
    from_alloc_part, list, message, optional, present, shared_list, to_alloc_parts, to_alloc_set, to_uuid, uuid,
};
use crate::pb;
use cluster_state::RecoveryHold;
use cluster_state::acl::AclRecords;
use cluster_state::{
    Autopilot, BootstrapRecord, CaState, CatalogImage, JobRecord, MeshState, PendingRestore, RegionalState,
    SchedulerSettings, Table,
};
use model::{AllocId, Allocation, Index, NodeCheck, NodeId, Timestamp};
use prost::Message;
use std::io::{self, BufRead, Read, Write};
use std::iter;
use std::net::IpAddr;
use std::sync::Arc;
use thiserror::Error;

/// The format that [`encode`] writes. Older formats can still be read.
pub const FORMAT: u32 = 1;
/// How many rows of a table are converted to messages at a time.
const PART_MAX: usize = 4096;
/// The protobuf key of the field of allocations: its number and wire type.
const ALLOCS_KEY: u64 = 9 << 3 | 2;

/// Why bytes cannot be decoded as a catalog image.
#[derive(Debug, Error)]
pub enum DecodeError {
    #[error("the snapshot has format {0} and this version reads up to {FORMAT}; upgrade this server")]
    UnknownFormat(u32),
    #[error("the snapshot is not valid protobuf; it may be corrupt: rejoin this server with an empty data directory")]
    Malformed(#[source] prost::DecodeError),
    #[error("failed to decode the snapshot: {0}")]
    Convert(#[from] ConvertError),
    #[error("failed to read the snapshot: {0}")]
    Read(#[from] io::Error),
}

/// Encodes the image as one message.
pub fn encode(image: &CatalogImage) -> Vec<u8> {
    let whole = pb::Snapshot {
        nodes: all(&image.nodes),
        jobs: all(&image.jobs),
        allocs: Some(to_alloc_set(image.allocs.iter().map(AsRef::as_ref))),
        evals: all(&image.evals),
        deployments: all(&image.deployments),
        kv: all(&image.kv),
        variables: all(&image.variables),
        ..small_tables(image)
    };
    let chunks = restore_chunks(image).flat_map(|chunk| chunk.encode_to_vec());
    whole.encode_to_vec().into_iter().chain(chunks).collect()
}

/// Writes the image in parts that the reader joins again. There may be millions of allocations and jobs, so
/// their encoding never has to be in memory as a whole.
pub fn write(image: &CatalogImage, to: &mut dyn Write) -> io::Result<()> {
    write_in_parts(image, PART_MAX, to)
}

pub(crate) fn write_in_parts(image: &CatalogImage, part_max: usize, to: &mut dyn Write) -> io::Result<()> {
    let parts = iter::once(small_tables(image)).chain(large_tables(image, part_max)).chain(restore_chunks(image));
    let mut bytes = Vec::new();
    for part in parts {
        bytes.clear();
        // Encoding into a `Vec` cannot fail.
        part.encode(&mut bytes).map_err(io::Error::other)?;
        to.write_all(&bytes)?;
    }
    Ok(())
}

fn large_tables(image: &CatalogImage, part_max: usize) -> impl Iterator<Item = pb::Snapshot> {
    type Part = pb::Snapshot;
    let nodes = image.nodes.chunks(part_max).map(|nodes| Part { nodes: all(nodes), ..Part::default() });
    let jobs = image.jobs.chunks(part_max).map(|jobs| Part { jobs: all(jobs), ..Part::default() });
    let allocs = to_alloc_parts(image.allocs.iter().map(AsRef::as_ref), part_max);
    let allocs = allocs.map(|allocs| Part { allocs: Some(allocs), ..Part::default() });
    let evals = image.evals.chunks(part_max).map(|evals| Part { evals: all(evals), ..Part::default() });
    let deployments = image.deployments.chunks(part_max);
    let deployments = deployments.map(|deployments| Part { deployments: all(deployments), ..Part::default() });
    let kv = image.kv.chunks(part_max).map(|kv| Part { kv: all(kv), ..Part::default() });
    let variables = image.variables.chunks(part_max);
    let variables = variables.map(|variables| Part { variables: all(variables), ..Part::default() });
    nodes.chain(jobs).chain(allocs).chain(evals).chain(deployments).chain(kv).chain(variables)
}

/// Yields the chunks of a pending restore one by one: together they are as large as a whole state.
fn restore_chunks(image: &CatalogImage) -> impl Iterator<Item = pb::Snapshot> {
    let chunks = image.pending_restore.iter().flat_map(|pending| &pending.chunks);
    chunks.map(|chunk| pb::Snapshot { restore_chunks: vec![Vec::clone(chunk)], ..pb::Snapshot::default() })
}

fn small_tables(image: &CatalogImage) -> pb::Snapshot {
    pb::Snapshot {
        format: FORMAT,
        index: image.index.0,
        feature_level: image.feature_level,
        bootstrap: image.bootstrap.as_ref().map(ToPb::to_pb),
        servers: all(&image.servers),
        audit_checkpoints: all(&image.audit_checkpoints),
        tokens: all(&image.tokens),
        vips: all(&image.vips),
        tables: all(&image.tables),
        instances_modified: all(&image.instances_modified),
        routing_modified: image.routing_modified.0,
        kv_deleted: image.kv_deleted.0,
        autopilot: (image.autopilot != Autopilot::default()).then(|| image.autopilot.to_pb()),
        node_reasons: all(&image.node_reasons),
        left_nodes: all(&image.left_nodes),
        addresses: (!image.addresses.pools.is_empty()).then(|| image.addresses.to_pb()),
        scheduler: (image.scheduler != SchedulerSettings::default()).then(|| image.scheduler.to_pb()),
        pools: all(&image.pools),
        lock_sessions: all(&image.lock_sessions),
        lock_delays: all(&image.lock_delays),
        volumes: all(&image.volumes),
        host_volumes: all(&image.host_volumes),
        sticky_claims: all(&image.sticky_claims),
        external: all(&image.external_services),
        external_nodes: all(&image.external_nodes),
        external_checks: all(&image.external_checks),
        node_services: all(&image.node_services),
        node_checks: all(&image.node_checks),
        access: (image.acl != AclRecords::default()).then(|| image.acl.to_pb()),
        namespaces: all(&image.namespaces),
        quotas: all(&image.quotas),
        intentions: all(&image.intentions),
        mesh: (image.mesh != MeshState::default()).then(|| image.mesh.to_pb()),
        links: all(&image.links),
        imports: image.imports.to_pb(),
        revoked_regions: image.revoked_regions.clone(),
        port_owners: image.port_owners.clone(),
        held_routes: all(&image.held_routes),
        deleted_host_volumes: image.deleted_host_volumes.iter().map(|id| crate::convert::to_uuid(id.0)).collect(),
        route_claims: all(&image.route_claims),
        queries: all(&image.queries),
        user_events: all(&image.user_events),
        ca_state: (image.ca != CaState::default()).then(|| image.ca.to_pb()),
        restore_id: image.pending_restore.as_ref().map(|pending| pending.id),
        signing_keys: all(&image.signing_keys),
        ..pb::Snapshot::default()
    }
}

pub fn decode(bytes: &[u8]) -> Result<CatalogImage, DecodeError> {
    read(bytes)
}

/// Reads what [`write()`] wrote, to its end. Allocations are decoded part by part, everything else as one
/// message.
pub fn read(mut from: impl Read) -> Result<CatalogImage, DecodeError> {
    read_from(&mut from)
}

/// Not generic, or each caller's crate would compile the decoders of the whole schema again.
fn read_from(from: &mut dyn Read) -> Result<CatalogImage, DecodeError> {
    let mut from = io::BufReader::new(from);
    let mut field = Vec::new();
    let mut others = Vec::new();
    let mut shared = Shared::default();
    let mut allocs = None::<Vec<Arc<Allocation>>>;
    while !from.fill_buf()?.is_empty() {
        field.clear();
        let key = read_varint(&mut from, &mut field)?;
        let value_at = field.len();
        read_value(&mut from, key, &mut field)?;
        if key != ALLOCS_KEY {
            others.extend_from_slice(&field);
            continue;
        }
        if allocs.is_none() {
            check_format(&others)?;
        }
        let part = pb::AllocationSet::decode_length_delimited(&field[value_at..]).map_err(DecodeError::Malformed)?;
        let part = from_alloc_part(part, &mut shared).at("allocs")?;
        allocs.get_or_insert_default().extend(part.into_iter().map(Arc::new));
    }
    check_format(&others)?;
    let others = pb::Snapshot::decode(others.as_slice()).map_err(DecodeError::Malformed)?;
    Ok(CatalogImage { allocs: present(allocs, "allocs")?, ..others.to_model()? })
}

/// Copies a field's value without decoding it. If the input ends early, the decoder reports it.
fn read_value(from: &mut impl BufRead, key: u64, into: &mut Vec<u8>) -> io::Result<()> {
    let length = match key & 7 {
        0 => read_varint(from, into).map(|_| 0)?,
        1 => 8,
        2 => read_varint(from, into)?,
        5 => 4,
        _ => return Err(io::Error::new(io::ErrorKind::InvalidData, "unsupported protobuf wire type")),
    };
    from.take(length).read_to_end(into).map(drop)
}

fn read_varint(from: &mut impl BufRead, into: &mut Vec<u8>) -> io::Result<u64> {
    let mut value = 0;
    for (byte, shift) in from.bytes().zip((0..64).step_by(7)) {
        let byte = byte?;
        into.push(byte);
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            break;
        }
    }
    Ok(value)
}

fn check_format(bytes: &[u8]) -> Result<(), DecodeError> {
    match FormatOnly::decode(bytes).map_err(DecodeError::Malformed)?.format {
        FORMAT => Ok(()),
        other => Err(DecodeError::UnknownFormat(other)),
    }
}

/// The one field that all formats share. It is decoded first, so that a newer format is reported as such and
/// not as damaged.
#[derive(Clone, PartialEq, Message)]
struct FormatOnly {
    #[prost(uint32, tag = "1")]
    format: u32,
}

impl ToModel<CatalogImage> for pb::Snapshot {
    fn to_model(self) -> crate::convert::Result<CatalogImage> {
        Ok(CatalogImage {
            index: Index(self.index),
            feature_level: self.feature_level,
            bootstrap: optional(self.bootstrap, "bootstrap")?,
            servers: list(self.servers, "servers")?,
            audit_checkpoints: list(self.audit_checkpoints, "audit_checkpoints")?,
            tokens: list(self.tokens, "tokens")?,
            nodes: shared_list(self.nodes, "nodes")?,
            jobs: shared_list(self.jobs, "jobs")?,
            allocs: Vec::new(), // which [`read`] has taken out
            evals: shared_list(self.evals, "evals")?,
            deployments: shared_list(self.deployments, "deployments")?,
            vips: list(self.vips, "vips")?,
            tables: list(self.tables, "tables")?,
            instances_modified: list(self.instances_modified, "instances_modified")?,
            routing_modified: Index(self.routing_modified),
            kv: shared_list(self.kv, "kv")?,
            kv_deleted: Index(self.kv_deleted),
            variables: shared_list(self.variables, "variables")?,
            autopilot: optional(self.autopilot, "autopilot")?.unwrap_or_default(),
            node_reasons: list(self.node_reasons, "node_reasons")?,
            left_nodes: list(self.left_nodes, "left_nodes")?,
            addresses: optional(self.addresses, "addresses")?.unwrap_or_default(),
            scheduler: optional(self.scheduler, "scheduler")?.unwrap_or_default(),
            pools: list(self.pools, "pools")?,
            lock_sessions: list(self.lock_sessions, "lock_sessions")?,
            lock_delays: list(self.lock_delays, "lock_delays")?,
            volumes: list(self.volumes, "volumes")?,
            host_volumes: list(self.host_volumes, "host_volumes")?,
            sticky_claims: list(self.sticky_claims, "sticky_claims")?,
            external_services: list(self.external, "external")?,
            external_nodes: list(self.external_nodes, "external_nodes")?,
            external_checks: list(self.external_checks, "external_checks")?,
            node_services: list(self.node_services, "node_services")?,
            node_checks: list(self.node_checks, "node_checks")?,
            acl: optional(self.access, "access")?.unwrap_or_default(),
            namespaces: list(self.namespaces, "namespaces")?,
            quotas: list(self.quotas, "quotas")?,
            intentions: list(self.intentions, "intentions")?,
            mesh: optional(self.mesh, "mesh")?.unwrap_or_default(),
            links: list(self.links, "links")?,
            imports: optional(self.imports, "imports")?.unwrap_or_default(),
            revoked_regions: self.revoked_regions,
            port_owners: self.port_owners,
            held_routes: list(self.held_routes, "held_routes")?,
            deleted_host_volumes: self
                .deleted_host_volumes
                .iter()
                .map(|id| crate::convert::uuid(id, "deleted_host_volumes"))
                .collect::<std::result::Result<_, _>>()?,
            route_claims: list(self.route_claims, "route_claims")?,
            queries: shared_list(self.queries, "queries")?,
            user_events: shared_list(self.user_events, "user_events")?,
            ca: optional(self.ca_state, "ca_state")?.unwrap_or_default(),
            signing_keys: list(self.signing_keys, "signing_keys")?,
            pending_restore: self
                .restore_id
                .map(|id| PendingRestore { id, chunks: self.restore_chunks.into_iter().map(Arc::new).collect() }),
        })
    }
}

message! { BootstrapRecord = pb::BootstrapRecord { authority, alloc_range, vip_range } }

enum_pairs!(RecoveryHold, pb::RecoveryHold, AwaitsNodes, AwaitsUser);

impl ToPb<pb::JobRecord> for JobRecord {
    fn to_pb(&self) -> pb::JobRecord {
        pb::JobRecord {
            versions: all(&self.versions),
            purge: self.purge,
            recovery_hold: self.recovery_hold.map(|hold| hold.to_pb().into()),
            created_at_index: self.created_at_index.0,
            modified_at_index: self.modified_at_index.0,
            job_modified_at_index: self.job_modified_at_index.0,
            launched_for: self.last_launch.0,
            regional: (self.regional != RegionalState::default()).then(|| self.regional.to_pb()),
            scalings: all(&self.scaling_events),
            changes: all(&self.changes),
            sources: self.sources.iter().map(|(version, source)| (*version, source.to_pb())).collect(),
            tags: self.tags.iter().map(|(version, tag)| (*version, tag.to_pb())).collect(),
        }
    }
}

impl ToModel<JobRecord> for pb::JobRecord {
    fn to_model(self) -> crate::convert::Result<JobRecord> {
        if self.versions.is_empty() {
            return Err(ConvertError::new("versions", ConvertErrorKind::Missing));
        }
        let sources = self.sources.into_iter().map(|(version, source)| Ok((version, Arc::new(source.to_model()?))));
        let tags = self.tags.into_iter().map(|(version, tag)| Ok((version, tag.to_model()?)));
        let hold = self.recovery_hold.map(|hold| enumeration::<pb::RecoveryHold, _>(hold, "recovery_hold"));
        Ok(JobRecord {
            recovery_hold: hold.transpose()?,
            versions: shared_list(self.versions, "versions")?,
            purge: self.purge,
            created_at_index: Index(self.created_at_index),
            modified_at_index: Index(self.modified_at_index),
            job_modified_at_index: Index(self.job_modified_at_index),
            last_launch: Timestamp(self.launched_for),
            regional: crate::convert::optional(self.regional, "regional")?.unwrap_or_default(),
            scaling_events: list(self.scalings, "scalings")?,
            changes: list(self.changes, "changes")?,
            sources: sources.collect::<crate::convert::Result<_>>()?,
            tags: tags.collect::<crate::convert::Result<_>>()?,
        })
    }
}

impl ToPb<pb::NamedAddress> for (String, IpAddr) {
    fn to_pb(&self) -> pb::NamedAddress {
        pb::NamedAddress { name: self.0.clone(), address: to_ip(self.1) }
    }
}

impl ToModel<(String, IpAddr)> for pb::NamedAddress {
    fn to_model(self) -> crate::convert::Result<(String, IpAddr)> {
        Ok((self.name, ip(&self.address, "address")?))
    }
}

impl ToPb<pb::TableIndex> for (Table, Index) {
    fn to_pb(&self) -> pb::TableIndex {
        pb::TableIndex { table: self.0.to_pb().into(), index: self.1.0 }
    }
}

impl ToModel<(Table, Index)> for pb::TableIndex {
    fn to_model(self) -> crate::convert::Result<(Table, Index)> {
        Ok((enumeration::<pb::Table, _>(self.table, "table")?, Index(self.index)))
    }
}

impl ToPb<pb::ChecksOfNode> for (NodeId, Vec<NodeCheck>) {
    fn to_pb(&self) -> pb::ChecksOfNode {
        pb::ChecksOfNode { node_id: to_uuid(self.0.0), checks: all(&self.1) }
    }
}

impl ToModel<(NodeId, Vec<NodeCheck>)> for pb::ChecksOfNode {
    fn to_model(self) -> crate::convert::Result<(NodeId, Vec<NodeCheck>)> {
        Ok((uuid(&self.node_id, "node_id")?, list(self.checks, "checks")?))
    }
}

impl ToPb<pb::InstanceIndex> for (AllocId, Index) {
    fn to_pb(&self) -> pb::InstanceIndex {
        pb::InstanceIndex { alloc_id: to_uuid(self.0.0), index: self.1.0 }
    }
}

impl ToModel<(AllocId, Index)> for pb::InstanceIndex {
    fn to_model(self) -> crate::convert::Result<(AllocId, Index)> {
        Ok((uuid(&self.alloc_id, "alloc_id")?, Index(self.index)))
    }
}

enum_pairs!(
    Table,
    pb::Table,
    Cluster,
    Servers,
    Tokens,
    Nodes,
    Jobs,
    Allocs,
    Evals,
    Services,
    Deployments,
    Kv,
    Variables,
    LockSessions,
    Volumes,
    Access
);
