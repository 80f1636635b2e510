//! State of the cluster as a whole: its bootstrap record, servers, join tokens and feature level.

pub(crate) mod acl;
mod audit;
pub(crate) mod ca;
mod consul_acl;
pub(crate) mod namespaces;
pub(crate) mod quotas;
pub(crate) mod regions;
pub(crate) mod replication;
pub(crate) mod scheduler_settings;
pub(crate) mod signing_keys;
mod sso;

use crate::{ApplyContext, Catalog};
use ipnet::IpNet;
use model::{
    BootstrapRecord, CertificateAuthority, JoinToken, NodeStatus, Refusal, Role, ServerId, ServerRecord, Table,
    Timestamp,
};
use std::sync::Arc;

/// Maximum number of join tokens. Few are ever open; the limit keeps a runaway script from filling
/// the replicated state.
const TOKENS_MAX: usize = 4096;
const NAME_LEN_MAX: usize = 63;
/// Prefix length of a node's address block.
pub(crate) const BLOCK_PREFIX: u8 = 26;

impl Catalog {
    pub(crate) fn bootstrap(
        &mut self,
        at: ApplyContext,
        authority: &CertificateAuthority,
        alloc: IpNet,
        vip: IpNet,
    ) -> Result<(), Refusal> {
        if self.bootstrap_record.is_some() {
            return Err(Refusal::AlreadyBootstrapped);
        }
        let (alloc_range, vip_range) = (alloc.trunc(), vip.trunc());
        check_range(alloc_range, BLOCK_PREFIX)?;
        check_range(vip_range, 30)?;
        if alloc_range.contains(&vip_range) || vip_range.contains(&alloc_range) {
            return Err(invalid(vip_range, &format!("overlaps the allocation range {alloc_range}")));
        }
        self.bootstrap_record =
            Some(Arc::new(BootstrapRecord { authority: authority.clone(), alloc_range, vip_range }));
        self.touch(Table::Cluster, at);
        Ok(())
    }

    pub(crate) fn upsert_server(&mut self, at: ApplyContext, server: &ServerRecord) -> Result<(), Refusal> {
        check_name(&server.name)?;
        if self.servers.values().any(|other| other.name == server.name && other.id != server.id) {
            return Err(Refusal::NameTaken { name: server.name.clone() });
        }
        self.servers.insert(server.id, server.clone());
        self.touch(Table::Servers, at);
        self.on_routed_servers_changed(at);
        Ok(())
    }

    pub(crate) fn remove_server(&mut self, at: ApplyContext, id: ServerId) -> Result<(), Refusal> {
        self.servers.remove(&id).ok_or(Refusal::ServerUnknown { id })?;
        self.audit_checkpoints.remove(&id);
        self.touch(Table::Servers, at);
        self.on_routed_servers_changed(at);
        Ok(())
    }

    pub(crate) fn create_token(&mut self, at: ApplyContext, token: &JoinToken) -> Result<(), Refusal> {
        if self.tokens.contains_key(&token.digest) {
            return Err(Refusal::TokenExists);
        }
        if self.tokens.len() >= TOKENS_MAX {
            // Expired and used tokens were kept only so that their next use is refused with the exact reason.
            self.tokens =
                std::mem::take(&mut self.tokens).into_iter().filter(|(_, token)| is_usable(token, at)).collect();
        }
        if self.tokens.len() >= TOKENS_MAX {
            return Err(Refusal::TooManyTokens { max: TOKENS_MAX as u32 });
        }
        self.tokens.insert(token.digest, token.clone());
        self.touch(Table::Tokens, at);
        Ok(())
    }

    pub(crate) fn use_token(
        &mut self,
        at: ApplyContext,
        digest: &[u8; 32],
        role: Role,
        name: &str,
        user: Option<[u8; 32]>,
    ) -> Result<(), Refusal> {
        let token = self.tokens.get(digest).ok_or(Refusal::TokenUnknown)?;
        if token.role != role {
            return Err(Refusal::TokenRole { requested: role });
        }
        let uses = u32::from(!token.was_last_used_by(user));
        if token.uses_left < uses {
            return Err(Refusal::TokenSpent);
        }
        if has_expired(token, at) {
            return Err(Refusal::TokenExpired);
        }
        let left = JoinToken { uses_left: token.uses_left - uses, last_user: user, ..token.clone() };
        self.check_name_free(role, name)?;
        self.tokens.insert(*digest, left);
        self.touch(Table::Tokens, at);
        Ok(())
    }

    pub(crate) fn set_feature_level(&mut self, at: ApplyContext, level: u32) -> Result<(), Refusal> {
        if level < self.feature_level {
            return Err(Refusal::FeatureLevelLowered { cluster: self.feature_level, requested: level });
        }
        let routed_external_nodes = self.routes_external_nodes();
        let routed_servers = self.feature_level >= model::features::ROUTED_SERVERS;
        self.feature_level = level;
        if !routed_servers {
            self.on_routed_servers_changed(at);
        }
        if self.routes_external_nodes() != routed_external_nodes && !self.external_nodes.is_empty() {
            self.routing_modified = at.index;
        }
        self.touch(Table::Cluster, at);
        // Nodes without free addresses get a further block now. Otherwise only a placement would
        // trigger that, and nothing more is placed on them.
        self.grow_address_blocks(at, self.nodes.keys().copied().collect());
        Ok(())
    }

    fn check_name_free(&self, role: Role, name: &str) -> Result<(), Refusal> {
        check_name(name)?;
        let taken = match role {
            Role::Server => self.servers.values().any(|server| server.name == name),
            Role::Agent => self.nodes.values().any(|node| node.name == name && node.status != NodeStatus::Down),
            Role::Region => return self.check_region_free(name),
        };
        if taken { Err(Refusal::NameTaken { name: name.to_owned() }) } else { Ok(()) }
    }
}

/// Checks a server or node name, which becomes a DNS label and a file name.
pub(crate) fn check_name(name: &str) -> Result<(), Refusal> {
    let usable = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    if name.is_empty() || name.len() > NAME_LEN_MAX || !name.bytes().all(usable) {
        return Err(Refusal::NameInvalid { name: name.chars().take(NAME_LEN_MAX).collect() });
    }
    Ok(())
}

fn check_range(range: IpNet, prefix_max: u8) -> Result<(), Refusal> {
    match range {
        IpNet::V6(_) => Err(invalid(range, "IPv6 ranges are not supported yet; use an IPv4 range")),
        IpNet::V4(net) if net.prefix_len() > prefix_max => {
            Err(invalid(range, &format!("too small; use at least a /{prefix_max}")))
        }
        IpNet::V4(net) if net.prefix_len() < 8 => Err(invalid(range, "too large; use at most a /8")),
        IpNet::V4(_) => Ok(()),
    }
}

fn invalid(range: IpNet, reason: &str) -> Refusal {
    Refusal::RangeInvalid { range: range.to_string(), reason: reason.to_owned() }
}

fn has_expired(token: &JoinToken, at: ApplyContext) -> bool {
    token.expires_at != Timestamp::NEVER && token.expires_at <= at.time
}

fn is_usable(token: &JoinToken, at: ApplyContext) -> bool {
    token.uses_left > 0 && !has_expired(token, at)
}
