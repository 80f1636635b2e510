//! How two clusters are linked with a one-time token, and how a link is ended.

use super::hello::RemoteRegion;
use super::{ENDED, KEY_PURPOSE, RegionError, Regions, cause_of};
use crate::cluster::join;
use crate::config::is_valid_name;
use cluster_state::{Command, LinkChange, RegionLink};
use futures::future::BoxFuture;
use model::{Index, LinkId, REGION_DEFAULT, Role};
use pki::{KeyAndRequest, SERVER_NAME, Token};
use server_core::auth::ca;
use server_core::clock;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Response, Status};
use wire::pb::join_client::JoinClient;
use wire::pb::regions_client::RegionsClient;
use wire::pb::{Done, LinkReply, LinkRequest};

const LINK_TIMEOUT: Duration = Duration::from_secs(20);

impl Regions {
    /// Checks whether this cluster can be linked: its region needs a name that no other has.
    pub fn check_own_name(&self) -> Result<(), RegionError> {
        if self.region == REGION_DEFAULT {
            return Err(RegionError::Unnamed);
        }
        if !is_valid_name(&self.region) {
            let text = format!(
                "region: invalid name `{}` for a linked region; use letters, digits, `-`, `_` and `.`",
                self.region
            );
            return Err(RegionError::Invalid(text));
        }
        Ok(())
    }

    /// Links this cluster with the one that made the token, through the first of its servers that responds.
    pub fn join<'a>(
        &'a self,
        token: &'a str,
        servers: &'a [SocketAddr],
    ) -> BoxFuture<'a, Result<RegionLink, RegionError>> {
        Box::pin(async move {
            self.check_own_name()?;
            self.replica.read_barrier().await?;
            let parsed = Token::parse(token).map_err(|error| RegionError::Invalid(format!("token: {error}")))?;
            if parsed.role != Role::Region {
                let role = parsed.role.as_str();
                return Err(RegionError::Invalid(format!(
                    "token: expected a region token, found role {role}; create one with `meshctl region invite`"
                )));
            }
            if self.replica.snapshot().cluster().authorities().any(|own| ca::digest(own) == parsed.ca_digest) {
                return Err(RegionError::Itself);
            }

            // The other region spends the token, stores the link, and signs a certificate for this key.
            let key = KeyAndRequest::generate().map_err(|error| RegionError::Credentials(error.into()))?;
            let hello = self.hello(Some(key.request_pem.clone()), None);
            let request = LinkRequest { token: token.trim().to_owned(), hello: Some(hello) };
            let reply = request_link(servers, parsed.ca_digest, request).await?;
            let id = uuid::Uuid::from_slice(&reply.link).map(LinkId);
            let id =
                id.map_err(|_| RegionError::Invalid("invalid link id in the other region's response".to_owned()))?;
            let remote = RemoteRegion::parse(reply.hello)?;
            let link = self.new_link(id, &remote, &key.key_pem)?;

            // Store the link here too, if its certificate is usable.
            let added = match self.check_certificate(&link) {
                Ok(()) => {
                    self.replica.propose(Command::ChangeLink(LinkChange::Add(link.clone()))).await.map_err(Into::into)
                }
                Err(error) => Err(error),
            };
            if let Err(error) = added {
                // The other side has the link already.
                let _ = self.notify_unlink(&link).await;
                return Err(error);
            }

            // The other side's certificate goes along. If it does not arrive now, it is sent again later.
            if let Err(error) = self.exchange_hello(id).await {
                tracing::warn!(region = link.region, %error, "region linked, but the first hello failed; will retry");
            }
            Ok(link)
        })
    }

    pub(super) fn new_link(&self, id: LinkId, remote: &RemoteRegion, key_pem: &str) -> Result<RegionLink, RegionError> {
        let sealed_key = self.pki.seal().seal_as(KEY_PURPOSE, key_pem.as_bytes());
        Ok(RegionLink {
            id,
            region: remote.region.clone(),
            authorities_der: remote.authorities_der.clone(),
            servers: remote.servers.clone(),
            certificate_pem: remote.certificate_pem.clone().unwrap_or_default(),
            sealed_key: sealed_key.map_err(|error| RegionError::Credentials(error.into()))?,
            introduction: None,
            created_at_index: Index(0),
            modified_at_index: Index(0),
        })
    }

    /// Handles a link request with a token of this cluster. Everything that can be rejected is checked before the token
    /// is spent.
    pub(crate) async fn accept(&self, request: LinkRequest) -> Result<LinkReply, RegionError> {
        let _permit = self.join_gate.try_acquire()?;
        let token = Token::parse(&request.token).map_err(join::JoinError::from)?;
        join::check_token(&token, &self.replica.snapshot(), Role::Region)?;
        self.join_gate.check_usable(&token, None).await?;
        self.check_own_name()?;
        let remote = RemoteRegion::parse(request.hello)?;
        if remote.region == self.region {
            return Err(RegionError::SameName(remote.region));
        }

        // Signing also checks the certificate request, so it comes before the token is spent.
        let id = LinkId::from_random(clock::random_bits());
        let certificate_pem = self.sign(id, remote.csr_pem.as_deref().unwrap_or_default()).await?;
        let key = KeyAndRequest::generate().map_err(|error| RegionError::Credentials(error.into()))?;
        let link = self.new_link(id, &remote, &key.key_pem)?;

        let digest = token.digest();
        let name = remote.region.clone();
        self.replica.propose(Command::UseToken { digest, role: Role::Region, name, user: None }).await?;
        self.replica.propose(Command::ChangeLink(LinkChange::Add(link))).await?;
        tracing::info!(region = remote.region, "region linked");
        Ok(LinkReply { link: id.0.as_bytes().to_vec(), hello: Some(self.hello(None, Some(certificate_pem))) })
    }

    /// Ends a link on both sides, and revokes the region, so that no introduction links it again. It may also be a region
    /// that is known by gossip alone. Returns why the other side could not be notified, if so.
    pub fn leave<'a>(&'a self, region: &'a str) -> BoxFuture<'a, Result<Option<String>, RegionError>> {
        Box::pin(async move {
            self.replica.read_barrier().await?;

            // Notify the other region first, because the call needs the link. The link ends even if that call fails.
            let mut notified = Ok(());
            match self.find(region) {
                Ok(link) => notified = self.notify_unlink(&link).await,
                Err(_) if self.known().iter().any(|route| route.region.name == region) => {}
                Err(error) => return Err(error),
            }

            self.replica.propose(Command::ChangeLink(LinkChange::Revoke(region.to_owned()))).await?;
            tracing::info!(region, "region unlinked");
            Ok(notified.err().map(|error| error.to_string()))
        })
    }

    /// Ends a region's revocation.
    pub async fn forget(&self, region: &str) -> Result<(), RegionError> {
        self.replica.propose(Command::ChangeLink(LinkChange::Forget(region.to_owned()))).await?;
        Ok(())
    }

    async fn notify_unlink(&self, link: &RegionLink) -> Result<(), RegionError> {
        let call =
            |channel: Channel| async move { ignore_already_unlinked(RegionsClient::new(channel).part(Done {}).await) };
        self.call(link, call).await.map(drop)
    }

    /// The other region has ended the link.
    pub(crate) async fn on_unlink(&self, link: &RegionLink) -> Result<Done, RegionError> {
        self.replica.propose(Command::ChangeLink(LinkChange::Remove(link.id))).await?;
        tracing::warn!(region = link.region, "region unlinked by the other side");
        Ok(Done {})
    }
}

async fn request_link(
    servers: &[SocketAddr],
    ca_digest: [u8; 32],
    request: LinkRequest,
) -> Result<LinkReply, RegionError> {
    let mut reason = "servers: name at least one server of the other region, as IP:PORT".to_owned();
    for server in servers {
        let ca = match pki::fetch_ca(*server, ca_digest).await {
            Ok(ca) => ca,
            Err(error) => {
                reason = error.to_string();
                continue;
            }
        };
        let tls = pki::anonymous_client_config(&ca).map_err(|error| RegionError::Credentials(error.into()))?;
        let channel =
            pki::channel(*server, SERVER_NAME, tls).map_err(|error| RegionError::Credentials(error.into()))?;

        // The token may be spent now, so another server would only hide what happened.
        return match timeout(LINK_TIMEOUT, JoinClient::new(channel).link(request)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => Err(RegionError::Refused(cause_of(&status))),
            Err(_) => Err(RegionError::Invalid(format!("{server}: timed out; create a new token"))),
        };
    }
    Err(RegionError::Invalid(reason))
}

/// A region that has ended the link already was notified by an earlier attempt, whose response came too late.
fn ignore_already_unlinked(response: Result<Response<Done>, Status>) -> Result<Response<Done>, Status> {
    match response {
        Err(status) if status.message() == ENDED => Ok(Response::new(Done {})),
        response => response,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlinking_is_idempotent() {
        assert!(ignore_already_unlinked(Err(Status::permission_denied(ENDED))).is_ok());
        assert!(ignore_already_unlinked(Err(Status::permission_denied("the certificate has expired"))).is_err());
    }
}
