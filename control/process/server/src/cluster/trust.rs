//! Whom a server trusts without a join token.
//!
//! | the peer | may join as a server | as an agent |
//! |---|---|---|
//! | knows the cluster secret | yes | no |
//! | knows a join key | if it is expected, unless certificates must name servers | yes |
//! | has a certificate of a configured CA | if its name says so or, where names do not count, if it is expected | if its name says so |
//! | runs on this machine, and `local` is set | if no secret of any kind is configured | yes |
//!
//! Nodes have keys and such certificates too, so [`super::introduction`] admits their holder to an existing cluster only from
//! an address at which the operator has said that a server is.

use crate::config::ServerConfig;
use http_util::Endpoints;
use http_util::host::is_own_address;
use http_util::local_peer::{self, Peer};
use model::Role;
use pki::{ClusterSecret, JoinCertificateError, JoinSecrets};
use std::net::IpAddr;
use tonic::Status;

#[derive(Clone, Default)]
pub(crate) struct JoinTrust {
    pub cluster_secret: Option<ClusterSecret>,
    pub secrets: JoinSecrets,
    /// Servers of other regions are refused, even if they have the secret.
    pub region: String,
}

/// What a message carries to authenticate its sender.
#[derive(Default)]
pub(crate) struct Proofs {
    /// Made with the cluster secret; empty without one.
    pub mac: Vec<u8>,
    pub proofs: Vec<Vec<u8>>,
}

impl JoinTrust {
    pub fn new(config: &ServerConfig) -> Self {
        Self {
            cluster_secret: config.cluster_secret.clone(),
            secrets: config.join_secrets.clone(),
            region: config.region.clone(),
        }
    }

    pub fn has_secret(&self) -> bool {
        self.cluster_secret.is_some() || self.secrets.has_secret()
    }

    /// The proofs for another server.
    pub fn prove(&self, parts: &[&[u8]]) -> Result<Proofs, JoinCertificateError> {
        let mac = self.cluster_secret.as_ref().map(|secret| secret.prove(parts)).unwrap_or_default();
        Ok(Proofs { mac, proofs: self.secrets.prove(parts)? })
    }

    /// Whether a reply from this address comes from a server that this one may join.
    pub fn accepts_reply(&self, from: IpAddr, parts: &[&[u8]], proofs: &Proofs) -> bool {
        self.is_proven(Role::Server, parts, proofs) || (self.trusts_local(Role::Server) && is_own_address(from))
    }

    /// Checks that a caller may join in this role.
    pub async fn check_caller(
        &self,
        role: Role,
        caller: Option<Endpoints>,
        parts: &[&[u8]],
        proofs: &Proofs,
    ) -> Result<(), Status> {
        if self.is_proven(role, parts, proofs) {
            return Ok(());
        }

        // Tasks on the host's network have this machine's addresses too, so the process behind the connection decides.
        match caller.filter(|caller| self.trusts_local(role) && is_own_address(caller.client.ip())) {
            Some(caller) => match local_peer::identify(Peer::Tcp(caller)).await {
                Ok(_) => Ok(()),
                Err(error) => Err(Status::permission_denied(format!("permission denied: {error}"))),
            },
            None => Err(self.denial(role)),
        }
    }

    /// Whether a node could have made these proofs, which are valid for a server.
    pub fn may_be_of_node(&self, parts: &[&[u8]], proofs: &Proofs) -> bool {
        let knows_secret = self.cluster_secret.as_ref().is_some_and(|secret| secret.verify(parts, &proofs.mac));
        !knows_secret && self.secrets.has_secret() && !self.secrets.tell_servers_apart()
    }

    pub fn trusts_local(&self, role: Role) -> bool {
        self.secrets.local && (role == Role::Agent || !self.has_secret())
    }

    fn is_proven(&self, role: Role, parts: &[&[u8]], Proofs { mac, proofs }: &Proofs) -> bool {
        let knows_secret = || self.cluster_secret.as_ref().is_some_and(|secret| secret.verify(parts, mac));
        (role == Role::Server && knows_secret()) || self.secrets.verify(role, parts, proofs)
    }

    fn denial(&self, role: Role) -> Status {
        match role {
            Role::Server if self.has_secret() => Status::permission_denied(
                "permission denied: wrong cluster secret; give all servers the same secret, `encrypt` key or CA",
            ),
            Role::Server => Status::failed_precondition(
                "this server was started without a cluster secret; to join from another machine, give all servers \
                 the same `encrypt` key, `join.keys` or `secret_file`",
            ),
            _ if self.secrets.has_secret() => Status::permission_denied(
                "permission denied: wrong join key or certificate; give the agent the servers' `encrypt` key as \
                 `encrypt` or `join.keys`, or a certificate of their CA",
            ),
            _ => Status::permission_denied(
                "permission denied: this server has no join key; set the same `join.keys` on servers and agents, \
                 or join with a token from `meshctl token create -role agent`",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pki::JoinKey;

    fn with_key() -> JoinTrust {
        let keys = vec![JoinKey::parse(&ClusterSecret::generate().unwrap().reveal()).unwrap()];
        JoinTrust { secrets: JoinSecrets { keys, ..JoinSecrets::default() }, ..JoinTrust::default() }
    }

    #[test]
    fn the_cluster_secret_admits_only_servers() {
        let native = JoinTrust { cluster_secret: Some(ClusterSecret::generate().unwrap()), ..JoinTrust::default() };
        for (trust, expected) in [(native, [true, false]), (with_key(), [true, true])] {
            let proofs = trust.prove(&[b"a"]).unwrap();
            assert_eq!([Role::Server, Role::Agent].map(|role| trust.is_proven(role, &[b"a"], &proofs)), expected);
        }
    }

    #[tokio::test]
    async fn without_a_secret_only_this_machine_is_trusted() {
        let local = |mut trust: JoinTrust| {
            trust.secrets.local = true;
            trust
        };
        let own = IpAddr::from([127, 0, 0, 1]);
        let other = IpAddr::from([192, 0, 2, 1]);
        let none = Proofs::default();
        let open = local(JoinTrust::default());
        assert!(open.accepts_reply(own, &[], &none) && !open.accepts_reply(other, &[], &none));
        assert!(!JoinTrust::default().accepts_reply(own, &[], &none));
        assert!(!local(with_key()).accepts_reply(own, &[], &none) && local(with_key()).trusts_local(Role::Agent));
        let remote = Some(Endpoints { client: (other, 1).into(), server: (own, 4647).into() });
        assert!(open.check_caller(Role::Agent, remote, &[], &none).await.is_err());
    }
}
