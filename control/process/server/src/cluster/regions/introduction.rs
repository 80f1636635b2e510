//! Links without a token, between two regions that both set `federation.transitive`. A region that is linked with both
//! relays their hellos, and verifies their names and authorities.
//!
//! ```text
//! a ── request ──────► introducer ──► b    b stores the link, and replies with a's certificate and its own request
//! a ── certificate ──► introducer ──► b    b stores its certificate; then a stores the link
//! ```
//!
//! So either of the two can open the first connection. If a step is lost, `a` begins again, and `b` replaces its link.

use super::hello::RemoteRegion;
use super::{RegionError, Regions};
use cluster_state::{Command, Introduction, LinkChange, RegionLink};
use futures::future::join_all;
use model::LinkId;
use pki::KeyAndRequest;
use server_core::clock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::transport::Channel;
use wire::pb::region_gossip_client::RegionGossipClient;
use wire::pb::{RegionHello, RelayedHello};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);
const CONCURRENT_MAX: usize = 4;

impl Regions {
    /// While this server leads, links with the regions that a linked one can introduce.
    pub(super) async fn seek_introductions(self: Arc<Self>) {
        // When each region is tried next, and the delay before that.
        let mut retries: BTreeMap<String, (Instant, Duration)> = BTreeMap::new();
        while self.replica.snapshot().regions().links().next().is_some() {
            let wanted =
                if self.replica.is_leader() { self.gossip.directory.lock().introductions() } else { BTreeMap::new() };
            retries.retain(|region, _| wanted.contains_key(region));
            self.gossip.failed_introductions.lock().retain(|region, _| wanted.contains_key(region));

            let mut due = Vec::new();
            for (region, introducers) in wanted {
                if due.len() == CONCURRENT_MAX {
                    break;
                }
                if retries.get(&region).is_none_or(|(at, _)| *at <= Instant::now()) {
                    due.push((region, introducers));
                }
            }
            let attempts: Vec<_> =
                due.iter().map(|(region, introducers)| self.introduce(region, introducers)).collect();
            let results = join_all(attempts).await;

            // Back off from each region that has failed, and keep the reason for operators.
            for ((region, _), result) in due.iter().zip(results) {
                let Err(error) = result else { continue };
                let delay = retries.get(region).map_or(RETRY_MIN, |(_, delay)| (*delay * 2).min(RETRY_MAX));
                retries.insert(region.clone(), (Instant::now() + delay, delay));
                self.gossip.failed_introductions.lock().insert(region.clone(), format!("introduction: {error}"));
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn introduce(&self, region: &str, introducers: &[String]) -> Result<(), RegionError> {
        self.replica.read_barrier().await?;
        // Choose the introducer at random, so that a broken one does not fail every attempt. There is nothing to do if
        // the region has been linked meanwhile.
        let chosen = introducers.iter().cycle().nth(clock::random_seed() as usize % introducers.len().max(1));
        let Some(by) = chosen.filter(|_| self.find(region).is_err()) else { return Ok(()) };
        self.check_introduction(region, by)?;
        let introducer = self.find(by)?;

        // First exchange: the other region stores the link, signs this region's certificate, and requests its own.
        let id = LinkId::from_random(clock::random_bits());
        let key = KeyAndRequest::generate().map_err(|error| RegionError::Credentials(error.into()))?;
        let reply = self.send_through(&introducer, region, id, self.hello(Some(key.request_pem.clone()), None)).await?;
        let remote = RemoteRegion::parse(Some(reply))?;
        if remote.region != region {
            return Err(RegionError::Invalid(format!("`{by}` has introduced `{}` instead", remote.region)));
        }
        let link = self.introduced_link(id, &remote, &key, by)?;
        self.check_certificate(&link)?;

        // Second exchange: send that certificate. The link is stored here last, so that a lost message only causes
        // another attempt.
        let certificate_pem = self.sign(id, remote.csr_pem.as_deref().unwrap_or_default()).await?;
        self.send_through(&introducer, region, id, self.hello(None, Some(certificate_pem))).await?;
        self.replica.propose(Command::ChangeLink(LinkChange::Add(link))).await?;
        tracing::info!(region, introducer = by, "region linked");
        Ok(())
    }

    async fn send_through(
        &self,
        introducer: &RegionLink,
        region: &str,
        id: LinkId,
        hello: RegionHello,
    ) -> Result<RegionHello, RegionError> {
        let message = RelayedHello { region: region.to_owned(), link: id.0.as_bytes().to_vec(), hello: Some(hello) };
        let call = |channel: Channel| {
            let message = message.clone();
            async move { RegionGossipClient::new(channel).relay(message).await }
        };
        Ok(self.call(introducer, call).await?.0)
    }

    /// Passes a hello from one linked region to another, and the reply back.
    pub(crate) async fn on_relay(&self, from: &RegionLink, message: RelayedHello) -> Result<RegionHello, RegionError> {
        self.spend_introduction(from)?;
        let to = self.find(&message.region)?;
        verify_sender(from, message.hello.as_ref())?;
        let call = |channel: Channel| {
            let message = message.clone();
            async move { RegionGossipClient::new(channel).admit(message).await }
        };
        let (reply, _) = self.call(&to, call).await?;
        verify_sender(&to, Some(&reply))?;
        Ok(reply)
    }

    /// Handles a hello that a linked region has verified and relayed.
    pub(crate) async fn on_admit(&self, by: &RegionLink, message: RelayedHello) -> Result<RegionHello, RegionError> {
        self.spend_introduction(by)?;
        self.replica.read_barrier().await?;
        let id = uuid::Uuid::from_slice(&message.link).map(LinkId);
        let id = id.map_err(|_| RegionError::Invalid("invalid link id in the introduction".to_owned()))?;
        let remote = RemoteRegion::parse(message.hello)?;
        if remote.region == self.region {
            return Err(RegionError::SameName(remote.region));
        }
        self.check_introduction(&remote.region, &by.region)?;

        let is_pending = |link: &RegionLink| link.introduction.as_ref().is_some_and(|made| !made.is_confirmed);
        match (self.find(&remote.region).ok(), remote.certificate_pem.clone()) {
            // An introduction never replaces a link that was made with a token, or that a direct hello has confirmed.
            (Some(link), _) if !is_pending(&link) => {
                Err(RegionError::Invalid(format!("`{}` has a link to `{}` already", self.region, link.region)))
            }
            // The second exchange brings this region's certificate.
            (Some(link), Some(certificate_pem)) if link.id == id => {
                let signed = RegionLink { certificate_pem, ..RegionLink::clone(&link) };
                self.check_certificate(&signed)?;
                let change = Command::ChangeLink(LinkChange::Update(signed));
                self.replica.propose(change.with_cas(Some(link.modified_at_index))).await?;
                tracing::info!(region = link.region, introducer = by.region, "region linked");
                Ok(self.hello(None, None))
            }
            (_, Some(_)) => Err(RegionError::Invalid("the introduction has been replaced".to_owned())),
            // The first exchange creates the link, in place of one that an earlier attempt has left.
            (pending, None) => self.begin_link(id, &remote, &by.region, pending.map(|link| link.id)).await,
        }
    }

    async fn begin_link(
        &self,
        id: LinkId,
        remote: &RemoteRegion,
        by: &str,
        replaced: Option<LinkId>,
    ) -> Result<RegionHello, RegionError> {
        let certificate_pem = self.sign(id, remote.csr_pem.as_deref().unwrap_or_default()).await?;
        let key = KeyAndRequest::generate().map_err(|error| RegionError::Credentials(error.into()))?;
        let link = self.introduced_link(id, remote, &key, by)?;

        if let Some(replaced) = replaced {
            self.replica.propose(Command::ChangeLink(LinkChange::Remove(replaced))).await?;
        }
        // The certificate must not leave before this has succeeded: the id could be that of another region's link.
        self.replica.propose(Command::ChangeLink(LinkChange::Add(link))).await?;
        Ok(self.hello(Some(key.request_pem), Some(certificate_pem)))
    }

    fn introduced_link(
        &self,
        id: LinkId,
        remote: &RemoteRegion,
        key: &KeyAndRequest,
        by: &str,
    ) -> Result<RegionLink, RegionError> {
        let introduction = Some(Introduction { by: by.to_owned(), is_confirmed: false });
        Ok(RegionLink { introduction, ..self.new_link(id, remote, &key.key_pem)? })
    }

    fn check_introduction(&self, region: &str, by: &str) -> Result<(), RegionError> {
        self.update_links(&self.replica.snapshot());
        let checked = self.gossip.directory.lock().check_introduction(region, by);
        checked.map_err(|problem| RegionError::Invalid(problem.to_string()))
    }

    fn spend_introduction(&self, link: &RegionLink) -> Result<(), RegionError> {
        let is_allowed = self.contacts.with(link.id, |contact| contact.introductions.spend());
        let problem = (!is_allowed).then(|| "too many introductions; further ones are accepted in a minute".to_owned());
        self.report(link.id, "introduction", problem.clone());
        problem.map_or(Ok(()), |problem| Err(RegionError::Invalid(problem)))
    }
}

/// Checks that a hello has the name and the authorities that this region knows its sender by.
fn verify_sender(sender: &RegionLink, hello: Option<&RegionHello>) -> Result<(), RegionError> {
    if hello.is_some_and(|hello| hello.region == sender.region && hello.authorities == sender.authorities_der) {
        Ok(())
    } else {
        Err(RegionError::Invalid(format!("the hello does not match the introducer's link to `{}`", sender.region)))
    }
}
