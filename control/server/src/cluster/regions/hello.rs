//! Greetings between linked clusters: each side says where its servers are and which authorities it has, and
//! asks for a certificate when it needs a new one. One direction is enough to renew the certificates of both.

use super::{RegionError, credentials, key_pem};
use crate::config::is_valid_name;
use crate::pb::RegionHello;
use crate::raft::replica::{ProposeError, ServerState};
use crate::rpc;
use crate::state::watch::Topic;
use catalog::Catalog;
use futures::future::join_all;
use model::{Command, LinkChange, LinkId, Refusal, RegionLink, Role, Table};
use pki::{Credentials, KeyAndRequest, Subject};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;

/// How often each server greets the other regions. It also keeps a connection open for requests.
const HELLO_INTERVAL: Duration = Duration::from_secs(10);
/// How soon a change here is told. Several often follow each other.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// How long certificates for other regions are valid. Longer than others, so that a link survives an outage of
/// weeks: what revokes them is the link's removal.
const VALIDITY: Duration = Duration::from_secs(30 * 24 * 3600);

/// Limits for what another region says. Clusters have at most nine servers and two authorities.
const SERVERS_MAX: usize = 16;
const AUTHORITIES_MAX: usize = 4;
const DATACENTERS_MAX: usize = 256;
const CERTIFICATE_BYTES_MAX: usize = 16 << 10;

/// What another region has said, within the limits.
pub(super) struct RemoteRegion {
    pub region: String,
    pub authorities_der: Vec<Vec<u8>>,
    pub servers: Vec<SocketAddr>,
    pub csr_pem: Option<String>,
    pub certificate_pem: Option<String>,
    pub datacenters: BTreeSet<String>,
}

impl RemoteRegion {
    pub fn parse(hello: Option<RegionHello>) -> Result<Self, RegionError> {
        let invalid = |field: &str| RegionError::Invalid(format!("the other region's {field} cannot be used"));
        let hello = hello.ok_or_else(|| invalid("greeting"))?;
        let servers: Result<Vec<SocketAddr>, _> = hello.servers.iter().map(|text| text.parse()).collect();
        let servers = servers.map_err(|_| invalid("list of servers"))?;
        let is_certificate = |der: &Vec<u8>| der.len() <= CERTIFICATE_BYTES_MAX && pki::valid_until(der).is_ok();
        let fits = |pem: &Option<String>| pem.as_ref().is_none_or(|pem| pem.len() <= CERTIFICATE_BYTES_MAX);
        match () {
            () if !is_valid_name(&hello.region) => Err(invalid("name")),
            () if !(1..=SERVERS_MAX).contains(&servers.len()) => Err(invalid("list of servers")),
            () if !(1..=AUTHORITIES_MAX).contains(&hello.authorities.len())
                || !hello.authorities.iter().all(is_certificate) =>
            {
                Err(invalid("certificate authority"))
            }
            () if !fits(&hello.certificate_pem) => Err(invalid("certificate")),
            () if hello.datacenters.len() > DATACENTERS_MAX
                || !hello.datacenters.iter().all(|name| is_valid_name(name)) =>
            {
                Err(invalid("list of datacenters"))
            }
            () => Ok(Self {
                region: hello.region,
                authorities_der: hello.authorities,
                servers,
                csr_pem: hello.csr_pem,
                certificate_pem: hello.certificate_pem,
                datacenters: hello.datacenters.into_iter().collect(),
            }),
        }
    }

    /// The link as it is after this.
    fn applied_to(&self, link: &RegionLink) -> RegionLink {
        RegionLink {
            authorities_der: self.authorities_der.clone(),
            servers: self.servers.clone(),
            certificate_pem: self.certificate_pem.as_ref().unwrap_or(&link.certificate_pem).clone(),
            ..link.clone()
        }
    }
}

/// What this server says to another region, with the certificate that it has asked for.
pub(super) fn hello(member: &ServerState, csr_pem: Option<String>, certificate_pem: Option<String>) -> RegionHello {
    let catalog = member.snapshot();
    let authorities = catalog.authorities().map(|known| known.certificate_der.clone()).collect();
    let datacenters = own_datacenters(member, &catalog).into_iter().filter(|name| is_valid_name(name));
    let datacenters = datacenters.take(DATACENTERS_MAX).map(str::to_owned).collect();
    let servers = member.peers.addresses().into_values().collect();
    RegionHello { region: member.region.clone(), authorities, servers, csr_pem, certificate_pem, datacenters }
}

/// The datacenters of the servers and nodes here.
pub(crate) fn own_datacenters<'a>(member: &'a ServerState, catalog: &'a Catalog) -> BTreeSet<&'a str> {
    let nodes = catalog.nodes().map(|node| node.datacenter.as_str());
    nodes.chain([member.datacenter.as_str()]).collect()
}

/// Signs a certificate with which the other cluster calls this one.
pub(super) async fn sign(member: &ServerState, id: LinkId, csr_pem: &str) -> Result<String, RegionError> {
    let authority = member.authority().await.map_err(RegionError::Credentials)?;
    let signed = authority.sign(csr_pem, Subject::Region(id), VALIDITY);
    signed.map_err(|error| RegionError::Invalid(error.to_string()))
}

/// A request for a new certificate, if this cluster needs one.
fn renewal_request(member: &ServerState, link: &RegionLink) -> Result<Option<String>, RegionError> {
    if credentials(member, link).is_ok_and(|own| is_current(&own, SystemTime::now())) {
        return Ok(None);
    }
    let key = key_pem(member, link).map_err(RegionError::Credentials)?;
    let request = KeyAndRequest::with_key(&key).map_err(|error| RegionError::Credentials(error.into()))?;
    Ok(Some(request.request_pem))
}

fn is_current(own: &Credentials, now: SystemTime) -> bool {
    own.is_issued_by_active_ca() && pki::renew_at(&own.leaf, 0.0).is_ok_and(|due| now < due)
}

/// Writes down what the other region has said, and signs the certificate that it asks for.
async fn update_link(
    member: &ServerState,
    link: &RegionLink,
    remote: &RemoteRegion,
) -> Result<Option<String>, RegionError> {
    if remote.region != link.region {
        let (now, before) = (&remote.region, &link.region);
        return Err(RegionError::Invalid(format!(
            "region `{before}` is called `{now}` now; end the link with `meshctl region leave` on both sides and join again"
        )));
    }
    member.regions.on_datacenters(link.id, &remote.datacenters);
    let next = remote.applied_to(link);
    if next != *link {
        if remote.certificate_pem.is_some() {
            check_certificate(member, &next)?;
        }
        if !member.regions.admit_change(link.id) {
            let text = "the other region changes too often; it is heard again in a minute";
            return Err(RegionError::Invalid(text.to_owned()));
        }
        let change = Command::ChangeLink(LinkChange::Update(next)).with_cas(Some(link.modified_at_index));
        match member.propose(change).await {
            // Another server has learnt something at the same time. What is still news, the next greeting says again.
            Err(ProposeError::Refused(Refusal::CasMismatch { .. })) => {}
            result => drop(result?),
        }
    }
    match &remote.csr_pem {
        Some(request) => sign(member, link.id, request).await.map(Some),
        None => Ok(None),
    }
}

/// Refuses a certificate with which this cluster could not call the other one.
pub(super) fn check_certificate(member: &ServerState, link: &RegionLink) -> Result<(), RegionError> {
    let own = credentials(member, link).and_then(|own| own.client_config().map(|_| own).map_err(Into::into));
    let own = own.map_err(RegionError::Credentials)?;
    match own.identity() == Ok((Role::Region, link.id.to_string())) && own.is_issued_by_trusted_ca() {
        true => Ok(()),
        false => Err(RegionError::Invalid("the other region's certificate for this one cannot be used".to_owned())),
    }
}

/// Greets another region, and once more if it has asked for a certificate.
pub(super) async fn exchange_hello(member: &ServerState, id: LinkId) -> Result<(), RegionError> {
    // A server that lags would tell of authorities and servers that are gone.
    member.read_barrier().await?;
    let mut certificate_pem = None;
    for _ in 0..2 {
        let Some(link) = member.snapshot().link(id).cloned() else { return Ok(()) };
        let message = hello(member, renewal_request(member, &link)?, certificate_pem);
        let call = |mut client: crate::pb::regions_client::RegionsClient<_>| {
            let message = message.clone();
            async move { client.greet(message).await }
        };
        let (response, _) = super::call(member, &link, call).await?;
        certificate_pem = update_link(member, &link, &RemoteRegion::parse(Some(response))?).await?;
        if certificate_pem.is_none() {
            break;
        }
    }
    Ok(())
}

/// Answers a greeting.
pub(crate) async fn on_hello(
    member: &ServerState,
    id: LinkId,
    message: RegionHello,
) -> Result<RegionHello, RegionError> {
    member.read_barrier().await?;
    let known = || member.snapshot().link(id).cloned().ok_or_else(|| RegionError::NotLinked(member.region.clone()));
    let link = known()?;
    let certificate_pem = update_link(member, &link, &RemoteRegion::parse(Some(message))?).await?;
    let link = known()?;
    Ok(hello(member, renewal_request(member, &link)?, certificate_pem))
}

/// Greets every linked region again and again, and soon after the cluster has changed.
pub(crate) async fn run(member: Arc<ServerState>, stop: watch::Receiver<bool>) {
    let changes = member.watches.subscribe(vec![Topic::Table(Table::Cluster), Topic::Table(Table::Servers)]);
    let work = async {
        loop {
            let links: Vec<Arc<RegionLink>> = member.snapshot().links().cloned().collect();
            member.regions.retain_links(&links);
            join_all(links.iter().map(|link| exchange_hello_or_log(&member, link))).await;
            if tokio::time::timeout(HELLO_INTERVAL, changes.changed()).await.is_ok() {
                tokio::time::sleep(DEBOUNCE).await;
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = rpc::until(stop) => {}
    }
}

async fn exchange_hello_or_log(member: &ServerState, link: &RegionLink) {
    match exchange_hello(member, link.id).await {
        // The region's contact says it, and since when. Without a leader here, there is nothing to tell.
        Ok(()) | Err(RegionError::Unreachable { .. } | RegionError::Read(_)) => {}
        Err(error) => tracing::warn!(region = link.region, %error, "a linked region is not followed"),
    }
}
