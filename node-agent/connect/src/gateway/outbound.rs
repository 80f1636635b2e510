//! The way out of this site: from the caller's node to a local gateway, and from there to one of the other site.
//!
//! No data is sent before the instance has accepted the connection, so another gateway can be tried after any failure.

use crate::gateway::forward::Forward;
use crate::gateway::group::{Group, LOST, Path, SILENT};
use crate::gateway::handshake::{self, explain};
use crate::gateway::peer::Peer;
use crate::gateway::protocol::Site;
use crate::gateway::spares::Spare;
use crate::outbound::{DialError, Dialer, Home, Lease, PoolKey};
use crate::tls;
use crate::tunnel::{Answer, Frame, Tunnel};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// For a gateway that sends heartbeats and still does not answer. Longer than its own limits.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// After this, a tunnel that was idle is taken to be lost in a NAT table, and a new one is tried.
const SPARE_ANSWER_TIMEOUT: Duration = Duration::from_secs(6);
/// A tunnel may be stale, and so may the next if certificates change meanwhile.
const TUNNELS_TRIED_MAX: usize = 3;

/// Opens a connection of a caller on this node to another site.
pub async fn leave(dialer: &Dialer, source: &Arc<str>, site: Site, call: Forward) -> Result<Lease, DialError> {
    let (local, is_gateway) = {
        let gateways = &dialer.shared.tables.borrow().gateways;
        (Arc::clone(&gateways.local), gateways.identity.is_some())
    };
    let others = local.paths().len();
    let mut error =
        DialError::NoGateway { site: site.clone(), reason: "this node's network has no gateway".to_owned() };
    // First without waiting for any gateway's link: another gateway's may be fine.
    for is_last_resort in [false, true].into_iter().filter(|is_last| *is_last || others + usize::from(is_gateway) > 1) {
        let call = Forward { is_last_resort, ..call.clone() };
        if is_gateway {
            match cross(dialer, &site, &Forward { caller: source.to_string(), ..call.clone() }).await {
                Err(failed) if failed.is_of_gateway() => error = failed,
                outcome => return outcome,
            }
        }
        if others > 0 {
            let frame = Forward { site: Some(site.clone()), ..call.clone() }.frame();
            let attempt = async |path: &Arc<Path>| through_local(dialer, source, path, &frame).await;
            match through_any(dialer, &local, (&site, &call), attempt).await {
                Err(Some(failed)) if !failed.is_of_gateway() => return Err(failed),
                // The own gateway knows more about the reason.
                Err(_) if is_gateway => {}
                Err(failed) => {
                    error = failed.unwrap_or_else(|| no_gateway(&site, "no local gateway answers".to_owned()))
                }
                Ok(lease) => return Ok(lease),
            }
        }
    }
    Err(error)
}

/// Opens a connection from this gateway to one of the site's.
pub async fn cross(dialer: &Dialer, site: &Site, call: &Forward) -> Result<Lease, DialError> {
    let peer = dialer.shared.tables.borrow().gateways.peer(site).cloned();
    let peer = peer.ok_or_else(|| no_gateway(site, "this gateway does not know it".to_owned()))?;
    let frame = call.frame();
    let attempt = async |path: &Arc<Path>| through_remote(&peer, path, &frame).await;
    let opened = through_any(dialer, &peer.group, (site, call), attempt).await;
    let opened = opened.map_err(|error| error.unwrap_or_else(|| no_gateway(site, peer.problem())));
    let answer = opened.as_ref().map_or_else(DialError::answer, |_| Answer::Accepted);
    // Otherwise the caller tries again.
    if call.is_last_resort || answer != Answer::NoRoute {
        peer.outbound.lock().record(answer);
    }
    opened
}

/// Tries the group's gateways until one gives a final answer. The error is `None` if none has been alive.
async fn through_any(
    dialer: &Dialer,
    group: &Arc<Group>,
    (site, call): (&Site, &Forward),
    attempt: impl AsyncFn(&Arc<Path>) -> Result<(Lease, Answer), DialError>,
) -> Result<Lease, Option<DialError>> {
    let patience = if call.is_last_resort { LOST } else { SILENT };
    let (mut tried, mut error) = (Vec::new(), None);
    while let Some(path) = group.choose(&tried, patience, RandomState::new().hash_one(())).await {
        let outcome = tokio::select! {
            outcome = timeout(ANSWER_TIMEOUT, attempt(&path)) => Some(outcome),
            () = group.abandoned(&path, patience) => None,
        };
        match outcome {
            Some(Ok(Ok((mut lease, Answer::Accepted)))) => {
                lease.tunnel.end_with(Arc::clone(group).lost(path, call.is_pooled));
                return Ok(lease);
            }
            Some(Ok(Ok((lease, answer)))) => {
                if answer != Answer::Expired {
                    dialer.pool.put(lease);
                }
                let refused = DialError::RefusedAt { site: site.clone(), answer };
                if !refused.is_of_gateway() {
                    return Err(Some(refused));
                }
                error = Some(refused);
            }
            Some(Ok(Err(DialError::NoCertificate))) => return Err(Some(DialError::NoCertificate)),
            Some(Ok(Err(failed))) => error = Some(no_gateway(site, explain(&failed))),
            Some(Err(_)) => return Err(Some(DialError::RefusedAt { site: site.clone(), answer: Answer::Unreachable })),
            None => {}
        }
        tried.push(path);
    }
    Err(error)
}

/// With the caller's own certificate, in a tunnel of this worker's pool.
async fn through_local(
    dialer: &Dialer,
    source: &Arc<str>,
    path: &Path,
    frame: &Frame,
) -> Result<(Lease, Answer), DialError> {
    let own = dialer.shared.tables.borrow().identities.get(source).cloned().ok_or(DialError::NoCertificate)?;
    let (host, address, gateway) = (&dialer.shared.host, path.address(), path.identity());
    let key =
        PoolKey { source: Arc::clone(source), destination: Arc::clone(&gateway), listener: address, netns: host.id() };
    if let Some(mut lease) = dialer.pool.take(&key, &own) {
        match lease.tunnel.open(frame).await {
            Ok(answer) => return Ok((lease, answer)),
            Err(_) => dialer.pool.discard(&key),
        }
    }
    // Handshakes are rare, and their state is large.
    let dialled =
        Box::pin(handshake::dial(host, address, &own, tls::server_name(&gateway), |found| *found == *gateway));
    let (socket, session) = dialled.await?;
    let mut lease = Lease { tunnel: Tunnel::new(socket, session), home: Home::Pool(key), own };
    let answer = lease.tunnel.open(frame).await.map_err(|source| DialError::Open { address, source })?;
    Ok((lease, answer))
}

async fn through_remote(peer: &Peer, path: &Arc<Path>, frame: &Frame) -> Result<(Lease, Answer), DialError> {
    let mut source = io::Error::other("its tunnels were made with outdated certificates");
    for number in 0..TUNNELS_TRIED_MAX {
        let Some(spare) = path.spares.take().await else { break };
        if !peer.tls().is_some_and(|current| spare.is_valid(&current)) {
            path.spares.on_stale(spare.made_at);
            continue;
        }
        let Spare { tunnel, own, made_at } = spare;
        let Some(tunnel) = tunnel.resume(&peer.meter) else { continue };
        let mut lease = Lease { tunnel, home: Home::Path(Arc::clone(path), made_at), own };
        let limit = if number == 0 { SPARE_ANSWER_TIMEOUT } else { ANSWER_TIMEOUT };
        match timeout(limit, lease.tunnel.open(frame)).await.unwrap_or_else(|late| Err(late.into())) {
            Ok(answer) => return Ok((lease, answer)),
            Err(error) => source = error,
        }
        path.spares.on_stale(made_at);
    }
    Err(DialError::Open { address: path.address(), source })
}

fn no_gateway(site: &Site, reason: String) -> DialError {
    DialError::NoGateway { site: site.clone(), reason }
}
