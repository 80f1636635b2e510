//! Hellos between linked clusters: each side sends the addresses of its servers and its CAs, and requests a certificate
//! when it needs a new one. One direction is enough to renew the certificates of both.

use super::{RegionError, Regions};
use crate::config::is_valid_name;
use catalog::Catalog;
use cluster_state::{Command, Introduction, LinkChange, Refusal, RegionLink, Table};
use model::{LinkId, Role};
use pki::{Credentials, KeyAndRequest, Subject};
use server_core::raft::ProposeError;
use server_core::state::watch::Topic;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tonic::transport::Channel;
use wire::pb::RegionHello;
use wire::pb::regions_client::RegionsClient;

/// How often each server sends a hello to the other regions.
const HELLO_INTERVAL: Duration = Duration::from_secs(10);
/// How soon a local change is sent. Several often follow each other.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// How long certificates for other regions are valid. Longer than others, so that a link survives an outage of
/// weeks: what revokes them is the link's removal.
const VALIDITY: Duration = Duration::from_secs(30 * 24 * 3600);
/// Clocks that are further apart are reported. Certificates bear an hour.
const SKEW_REPORTED: Duration = Duration::from_secs(60);

/// Limits for another region's hello. Clusters have at most nine servers and two authorities.
const SERVERS_MAX: usize = 16;
const AUTHORITIES_MAX: usize = 4;
const DATACENTERS_MAX: usize = 256;
const CERTIFICATE_BYTES_MAX: usize = 16 << 10;

/// Another region's hello, validated.
pub(super) struct RemoteRegion {
    pub region: String,
    pub authorities_der: Vec<Vec<u8>>,
    pub servers: Vec<SocketAddr>,
    pub csr_pem: Option<String>,
    pub certificate_pem: Option<String>,
    pub datacenters: BTreeSet<String>,
    clock_ms: Option<u64>,
}

impl RemoteRegion {
    pub fn parse(hello: Option<RegionHello>) -> Result<Self, RegionError> {
        let Some(hello) = hello else { return Err(invalid("hello")) };
        let mut servers: Vec<SocketAddr> = Vec::new();
        for text in &hello.servers {
            let Ok(address) = text.parse() else { return Err(invalid("list of servers")) };
            servers.push(address);
        }
        if !is_valid_name(&hello.region) {
            return Err(invalid("name"));
        }
        if !(1..=SERVERS_MAX).contains(&servers.len()) {
            return Err(invalid("list of servers"));
        }
        if !(1..=AUTHORITIES_MAX).contains(&hello.authorities.len())
            || !hello.authorities.iter().all(|der| is_certificate(der))
        {
            return Err(invalid("certificate authority"));
        }
        if hello.certificate_pem.as_ref().is_some_and(|pem| pem.len() > CERTIFICATE_BYTES_MAX) {
            return Err(invalid("certificate"));
        }
        if hello.datacenters.len() > DATACENTERS_MAX || !hello.datacenters.iter().all(|name| is_valid_name(name)) {
            return Err(invalid("list of datacenters"));
        }

        Ok(Self {
            region: hello.region,
            authorities_der: hello.authorities,
            servers,
            csr_pem: hello.csr_pem,
            certificate_pem: hello.certificate_pem,
            datacenters: hello.datacenters.into_iter().collect(),
            clock_ms: hello.clock_ms,
        })
    }

    /// The link with this hello applied.
    fn applied_to(&self, link: &RegionLink) -> RegionLink {
        RegionLink {
            authorities_der: self.authorities_der.clone(),
            servers: self.servers.clone(),
            certificate_pem: self.certificate_pem.as_ref().unwrap_or(&link.certificate_pem).clone(),
            // A direct hello confirms an introduced link, after which no further introduction can replace it.
            introduction: link.introduction.clone().map(|made| Introduction { is_confirmed: true, ..made }),
            ..link.clone()
        }
    }

    fn clock_problem(&self) -> Option<String> {
        let theirs = self.clock_ms?;
        let own = clock_ms();
        let skew = Duration::from_millis(theirs.abs_diff(own));
        let side = if theirs > own { "ahead" } else { "behind" };
        let minutes = (skew.as_secs() + 30) / 60;
        (skew > SKEW_REPORTED).then(|| {
            format!("it is {minutes} min {side}; synchronize the clocks, since new certificates fail beyond 60 min")
        })
    }
}

fn invalid(field: &str) -> RegionError {
    RegionError::Invalid(format!("invalid {field} from the other region"))
}

fn is_certificate(der: &[u8]) -> bool {
    der.len() <= CERTIFICATE_BYTES_MAX && pki::valid_until(der).is_ok()
}

impl Regions {
    /// This server's hello, with the certificate that the other region has requested.
    pub(super) fn hello(&self, csr_pem: Option<String>, certificate_pem: Option<String>) -> RegionHello {
        let catalog = self.replica.snapshot();
        let authorities = catalog.cluster().authorities().map(|known| known.certificate_der.clone()).collect();
        let datacenters = self.own_datacenters(&catalog).into_iter().filter(|name| is_valid_name(name));
        let datacenters = datacenters.take(DATACENTERS_MAX).map(str::to_owned).collect();
        let region = self.region.clone();
        let servers = self.advertised_addresses();
        let clock_ms = Some(clock_ms());
        RegionHello { region, authorities, servers, csr_pem, certificate_pem, datacenters, clock_ms }
    }

    /// Where other regions reach the servers of this one.
    pub fn advertised_addresses(&self) -> Vec<String> {
        if self.settings.advertise.is_empty() {
            self.replica.peers().addresses().into_values().collect()
        } else {
            self.settings.advertise.iter().map(ToString::to_string).collect()
        }
    }

    /// The datacenters of the servers and nodes here.
    pub fn own_datacenters<'a>(&'a self, catalog: &'a Catalog) -> BTreeSet<&'a str> {
        let nodes = catalog.nodes().iter().map(|node| node.datacenter.as_str());
        nodes.chain([self.datacenter.as_str()]).collect()
    }

    /// Signs a certificate with which the other cluster calls this one.
    pub(super) async fn sign(&self, id: LinkId, csr_pem: &str) -> Result<String, RegionError> {
        let authority = self.pki.authority().await.map_err(|error| RegionError::Credentials(error.into()))?;
        let signed = authority.sign(csr_pem, Subject::Region(id), VALIDITY);
        signed.map_err(|error| RegionError::Invalid(error.to_string()))
    }

    /// A request for a new certificate, if this cluster needs one.
    fn renewal_request(&self, link: &RegionLink) -> Result<Option<String>, RegionError> {
        if self.credentials(link).is_ok_and(|own| is_current(&own, SystemTime::now())) {
            return Ok(None);
        }
        let key = self.key_pem(link).map_err(RegionError::Credentials)?;
        let request = KeyAndRequest::with_key(&key).map_err(|error| RegionError::Credentials(error.into()))?;
        Ok(Some(request.request_pem))
    }

    /// Stores the other region's hello, and signs the certificate that it requests.
    async fn update_link(&self, link: &RegionLink, remote: &RemoteRegion) -> Result<Option<String>, RegionError> {
        if remote.region != link.region {
            let now = &remote.region;
            let before = &link.region;
            return Err(RegionError::Invalid(format!(
                "region `{before}` was renamed to `{now}`; remove the link with `meshctl region leave` on both \
                 sides and join again"
            )));
        }

        // The datacenters and the clock's skew are kept only in this server's memory.
        self.contacts.with(link.id, |contact| contact.datacenters.clone_from(&remote.datacenters));
        self.report(link.id, "clock", remote.clock_problem());

        // The rest is replicated. Only a change is written, and only within the region's budget of writes.
        let next = remote.applied_to(link);
        if next != *link {
            if remote.certificate_pem.is_some() {
                self.check_certificate(&next)?;
            }
            if !self.contacts.with(link.id, |contact| contact.changes.spend()) {
                let text = "too many changes from the other region; further ones are accepted in a minute";
                return Err(RegionError::Invalid(text.to_owned()));
            }
            let change = Command::ChangeLink(LinkChange::Update(next)).with_cas(Some(link.modified_at_index));
            match self.replica.propose(change).await {
                // Another server has updated the link concurrently. The next hello repeats what is still missing.
                Err(ProposeError::Refused(Refusal::CasMismatch { .. })) => {}
                result => drop(result?),
            }
        }

        match &remote.csr_pem {
            Some(request) => self.sign(link.id, request).await.map(Some),
            None => Ok(None),
        }
    }

    /// Rejects a certificate with which this cluster could not call the other one.
    pub(super) fn check_certificate(&self, link: &RegionLink) -> Result<(), RegionError> {
        let own = self.credentials(link).and_then(|own| own.client_config().map(|_| own).map_err(Into::into));
        let own = own.map_err(RegionError::Credentials)?;
        if own.identity() == Ok((Role::Region, link.id.to_string())) && own.is_issued_by_trusted_ca() {
            Ok(())
        } else {
            Err(RegionError::Invalid("the other region issued an invalid certificate for this one".to_owned()))
        }
    }

    /// Exchanges hellos with another region, and once more if it has requested a certificate.
    pub(super) async fn exchange_hello(&self, id: LinkId) -> Result<(), RegionError> {
        // A server that lags would report authorities and servers that are gone.
        self.replica.read_barrier().await?;

        let mut certificate_pem = None;
        for _ in 0..2 {
            let Some(link) = self.replica.snapshot().regions().link(id).cloned() else { return Ok(()) };
            let message = self.hello(self.renewal_request(&link)?, certificate_pem);
            let call = |channel: Channel| {
                let message = message.clone();
                async move { RegionsClient::new(channel).greet(message).await }
            };
            let (response, _) = self.call(&link, call).await?;
            certificate_pem = self.update_link(&link, &RemoteRegion::parse(Some(response))?).await?;
            if certificate_pem.is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Responds to a hello.
    pub(crate) async fn on_hello(&self, id: LinkId, message: RegionHello) -> Result<RegionHello, RegionError> {
        self.replica.read_barrier().await?;
        let known = || {
            self.replica
                .snapshot()
                .regions()
                .link(id)
                .cloned()
                .ok_or_else(|| RegionError::NotLinked(self.region.clone()))
        };

        let link = known()?;
        let updated = async { self.update_link(&link, &RemoteRegion::parse(Some(message))?).await }.await;
        self.report(id, "its hello", updated.as_ref().err().map(ToString::to_string));
        let certificate_pem = updated?;

        // Read the link again: the hello may have brought a certificate, or a CA that requires a new one.
        let link = known()?;
        Ok(self.hello(self.renewal_request(&link)?, certificate_pem))
    }

    /// Exchanges hellos with a linked region periodically, and soon after the cluster has changed.
    pub(super) async fn exchange_hellos(&self, id: LinkId) {
        let changes =
            self.replica.watches().subscribe(vec![Topic::Table(Table::Cluster), Topic::Table(Table::Servers)]);
        while let Some(link) = self.link(id) {
            let problem = match self.exchange_hello(id).await {
                // An unreachable region is shown as such. Without a leader here, there is nothing to send.
                Ok(()) | Err(RegionError::Read(_)) => None,
                Err(_) if !self.health(id).is_reachable => None,
                Err(error) => {
                    tracing::warn!(region = link.region, %error, "failed to update a linked region; will retry");
                    Some(error.to_string())
                }
            };
            self.report(id, "link", problem);
            if tokio::time::timeout(HELLO_INTERVAL, changes.changed()).await.is_ok() {
                tokio::time::sleep(DEBOUNCE).await;
            }
        }
    }
}

fn clock_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

fn is_current(own: &Credentials, now: SystemTime) -> bool {
    own.is_issued_by_active_ca() && pki::renew_at(&own.leaf, 0.0).is_ok_and(|due| now < due)
}
