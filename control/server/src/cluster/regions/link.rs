//! How two clusters are linked with a one-time token, and how a link is ended.

use super::hello::{RemoteRegion, check_certificate, exchange_hello, hello, sign};
use super::{ENDED, KEY_PURPOSE, RegionError, call, cause_of, find};
use crate::config::is_valid_name;
use crate::pb::join_client::JoinClient;
use crate::pb::{Done, LinkReply, LinkRequest};
use crate::raft::replica::{ProposeError, ServerState};
use crate::{clock, cluster::join, leader::ca_rotation};
use model::{Command, Index, LinkChange, LinkId, REGION_DEFAULT, RegionLink, Role, features};
use pki::{KeyAndRequest, SERVER_NAME, Token};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Response, Status};

const LINK_TIMEOUT: Duration = Duration::from_secs(20);

/// Checks whether this cluster can be linked: its region needs a name that no other has.
pub(crate) fn check_own_name(member: &ServerState) -> Result<(), RegionError> {
    if member.region == REGION_DEFAULT {
        return Err(RegionError::Unnamed);
    }
    if !is_valid_name(&member.region) {
        let text = format!(
            "region: `{}` is no name for a linked region; use letters, digits, `-`, `_` and `.`",
            member.region
        );
        return Err(RegionError::Invalid(text));
    }
    let (cluster, needed) = (member.snapshot().feature_level(), features::REGIONS);
    match cluster < needed {
        true => Err(ProposeError::FeatureLevel { cluster, needed }.into()),
        false => Ok(()),
    }
}

/// Links this cluster with the one that made the token, through the first of its servers that answers.
pub(crate) async fn join(member: &ServerState, token: &str, servers: &[SocketAddr]) -> Result<RegionLink, RegionError> {
    check_own_name(member)?;
    member.read_barrier().await?;
    let parsed = Token::parse(token).map_err(|error| RegionError::Invalid(format!("token: {error}")))?;
    if parsed.role != Role::Region {
        let role = parsed.role.as_str();
        return Err(RegionError::Invalid(format!(
            "token: it is for role {role}; make one with `meshctl region invite`"
        )));
    }
    if member.snapshot().authorities().any(|own| ca_rotation::digest(own) == parsed.ca_digest) {
        return Err(RegionError::Itself);
    }
    let key = KeyAndRequest::generate().map_err(|error| RegionError::Credentials(error.into()))?;
    let hello = hello(member, Some(key.request_pem.clone()), None);
    let request = LinkRequest { token: token.trim().to_owned(), hello: Some(hello) };
    let reply = request_link(servers, parsed.ca_digest, request).await?;
    let id = uuid::Uuid::from_slice(&reply.link).map(LinkId);
    let id = id.map_err(|_| RegionError::Invalid("the other region's answer names no link".to_owned()))?;
    let remote = RemoteRegion::parse(reply.hello)?;
    let link = new_link(member, id, &remote, &key.key_pem)?;
    let added = match check_certificate(member, &link) {
        Ok(()) => member.propose(Command::ChangeLink(LinkChange::Add(link.clone()))).await.map_err(Into::into),
        Err(error) => Err(error),
    };
    if let Err(error) = added {
        // The other side has the link already.
        let _ = notify_unlink(member, &link).await;
        return Err(error);
    }
    // The other side's certificate goes along. If it does not arrive now, it is sent again later.
    if let Err(error) = exchange_hello(member, id).await {
        tracing::warn!(region = link.region, %error, "a region was linked but does not answer yet");
    }
    Ok(link)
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
            Err(_) => Err(RegionError::Invalid(format!("{server} did not answer in time; make a new token"))),
        };
    }
    Err(RegionError::Invalid(reason))
}

fn new_link(member: &ServerState, id: LinkId, remote: &RemoteRegion, key_pem: &str) -> Result<RegionLink, RegionError> {
    let sealed_key = member.seal.seal_as(KEY_PURPOSE, key_pem.as_bytes());
    Ok(RegionLink {
        id,
        region: remote.region.clone(),
        authorities_der: remote.authorities_der.clone(),
        servers: remote.servers.clone(),
        certificate_pem: remote.certificate_pem.clone().unwrap_or_default(),
        sealed_key: sealed_key.map_err(|error| RegionError::Credentials(error.into()))?,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    })
}

/// Answers a server of another cluster that links with a token from here. Everything that can be refused is
/// checked before the token is spent.
pub(crate) async fn accept(member: &ServerState, request: LinkRequest) -> Result<LinkReply, RegionError> {
    let _permit = member.joins.try_acquire().map_err(|_| join::JoinError::Busy)?;
    let token = Token::parse(&request.token).map_err(join::JoinError::from)?;
    join::check_token(&token, &member.snapshot(), Role::Region)?;
    join::check_usable(member, &token, None).await?;
    check_own_name(member)?;
    let remote = RemoteRegion::parse(request.hello)?;
    if remote.region == member.region {
        return Err(RegionError::SameName(remote.region));
    }
    let id = LinkId::from_random(clock::random_bits());
    let certificate_pem = sign(member, id, remote.csr_pem.as_deref().unwrap_or_default()).await?;
    let key = KeyAndRequest::generate().map_err(|error| RegionError::Credentials(error.into()))?;
    let link = new_link(member, id, &remote, &key.key_pem)?;
    let (digest, name) = (token.digest(), remote.region.clone());
    member.propose(Command::UseToken { digest, role: Role::Region, name, user: None }).await?;
    member.propose(Command::ChangeLink(LinkChange::Add(link))).await?;
    tracing::info!(region = remote.region, "a region was linked");
    Ok(LinkReply { link: id.0.as_bytes().to_vec(), hello: Some(hello(member, None, Some(certificate_pem))) })
}

/// Ends a link on both sides. Returns why the other side could not be told, if so.
pub(crate) async fn leave(member: &ServerState, region: &str) -> Result<Option<String>, RegionError> {
    member.read_barrier().await?;
    let link = find(member, region)?;
    let notified = notify_unlink(member, &link).await;
    member.propose(Command::ChangeLink(LinkChange::Remove(link.id))).await?;
    tracing::info!(region, "a region was unlinked");
    Ok(notified.err().map(|error| error.to_string()))
}

async fn notify_unlink(member: &ServerState, link: &RegionLink) -> Result<(), RegionError> {
    call(member, link, |mut client| async move { ignore_already_unlinked(client.part(Done {}).await) }).await.map(drop)
}

/// A region that has ended the link already was told by an earlier attempt, whose answer came too late.
fn ignore_already_unlinked(response: Result<Response<Done>, Status>) -> Result<Response<Done>, Status> {
    match response {
        Err(status) if status.message() == ENDED => Ok(Response::new(Done {})),
        response => response,
    }
}

/// The other region has ended the link.
pub(crate) async fn on_unlink(member: &ServerState, link: &RegionLink) -> Result<Done, RegionError> {
    member.propose(Command::ChangeLink(LinkChange::Remove(link.id))).await?;
    tracing::warn!(region = link.region, "a region has ended its link with this one");
    Ok(Done {})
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
