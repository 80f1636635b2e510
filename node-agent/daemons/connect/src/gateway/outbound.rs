//! The way out of this site: from the caller's node to a local gateway, and from there to one of the other site.
//!
//! No data is sent before the instance has accepted the connection, so another gateway can be tried after any failure.

use crate::gateway::forward::Forward;
use crate::gateway::group::{Group, LOST, Path, SILENT};
use crate::gateway::handshake::{self, explain};
use crate::gateway::idle_tunnels::IdleTunnel;
use crate::gateway::peer::Peer;
use crate::gateway::protocol::Site;
use crate::outbound::{DialError, Dialer, Lease, PoolKey, ReturnTo};
use crate::tls;
use crate::tunnel::{Answer, Frame, Tunnel};
use ingress::log_failure;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// The time limit for a gateway that sends heartbeats and still does not answer. It is longer than that gateway's own
/// limits for reaching an instance.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// After this, a tunnel that was idle is taken to have been dropped from a NAT table, and a new one is tried.
const IDLE_TUNNEL_ANSWER_TIMEOUT: Duration = Duration::from_secs(6);
/// The first tunnel may be stale, and so may the second if certificates change meanwhile.
const TUNNELS_TRIED_MAX: usize = 3;

/// Why no gateway of a group has carried a call.
enum GroupError {
    /// No gateway was alive for long enough to give a result.
    NoneAlive,
    Failed(DialError),
}

/// Opens a connection from a caller on this node to another site.
pub async fn connect_to_site(
    dialer: &Dialer,
    source: &Arc<str>,
    site: Site,
    call: Forward,
) -> Result<Lease, DialError> {
    let local_gateways = Arc::clone(&dialer.shared.tables.borrow().gateways.local);
    let is_gateway = dialer.shared.tables.borrow().gateways.identity.is_some();
    let other_gateway_count = local_gateways.paths().len();
    let mut last_error = no_gateway(&site, "this node's network has no gateway".to_owned());

    // In the first round, no gateway waits for a link that has gone silent, because another gateway's link may be fine.
    // In the second round they do wait. Without a choice of gateways, the first round would gain nothing.
    let has_choice = other_gateway_count + usize::from(is_gateway) > 1;
    let rounds: &[bool] = if has_choice { &[false, true] } else { &[true] };
    for &is_last_resort in rounds {
        let call = Forward { is_last_resort, ..call.clone() };

        // If this node is a gateway itself, using it saves a hop.
        if is_gateway {
            match connect_to_peer_gateway(dialer, &site, &Forward { caller: source.to_string(), ..call.clone() }).await
            {
                Ok(lease) => return Ok(lease),
                Err(error) if error.is_gateway_fault() => last_error = error,
                Err(error) => return Err(error),
            }
        }

        if other_gateway_count > 0 {
            let frame = Forward { site: Some(site.clone()), ..call.clone() }.frame();
            let attempt = async |path: &Arc<Path>| open_at_local_gateway(dialer, source, path, &frame).await;
            match try_gateways(dialer, &local_gateways, &site, &call, attempt).await {
                Ok(lease) => return Ok(lease),
                Err(GroupError::Failed(error)) if !error.is_gateway_fault() => return Err(error),
                // Keep the error of this node's own gateway, which knows more about the reason.
                Err(_) if is_gateway => {}
                Err(GroupError::Failed(error)) => last_error = error,
                Err(GroupError::NoneAlive) => last_error = no_gateway(&site, "no local gateway answers".to_owned()),
            }
        }
    }
    Err(last_error)
}

/// Opens a connection from this gateway to one of the other site's gateways.
pub async fn connect_to_peer_gateway(dialer: &Dialer, site: &Site, call: &Forward) -> Result<Lease, DialError> {
    let Some(peer) = dialer.shared.tables.borrow().gateways.peer(site).cloned() else {
        log_failure!("failed to pass a call on to {site}: this gateway does not know it");
        return Err(no_gateway(site, "this gateway does not know it".to_owned()));
    };
    let frame = call.frame();
    let attempt = async |path: &Arc<Path>| open_at_peer_gateway(&peer, path, &frame).await;
    let error = match try_gateways(dialer, &peer.group, site, call, attempt).await {
        Ok(lease) => {
            peer.outbound.lock().record(Answer::Accepted);
            return Ok(lease);
        }
        Err(GroupError::Failed(error)) => error,
        Err(GroupError::NoneAlive) => no_gateway(site, peer.problem()),
    };

    // Count only final failures. After `NoRoute` in the first round, the caller tries again.
    if call.is_last_resort || error.answer() != Answer::NoRoute {
        peer.outbound.lock().record(error.answer());
        if !error.is_denied() {
            log_failure!("failed to pass on a call from `{}`: {error}", call.caller);
        }
    }
    Err(error)
}

/// Makes an `attempt` at one gateway of the group after another, until one gives a final answer.
async fn try_gateways(
    dialer: &Dialer,
    group: &Arc<Group>,
    site: &Site,
    call: &Forward,
    attempt: impl AsyncFn(&Arc<Path>) -> Result<(Lease, Answer), DialError>,
) -> Result<Lease, GroupError> {
    let silence_ticks_max = if call.is_last_resort { LOST } else { SILENT };
    let mut tried = Vec::new();
    let mut last_error = GroupError::NoneAlive;
    while let Some(path) = group.choose(&tried, silence_ticks_max, RandomState::new().hash_one(())).await {
        // Heartbeats reveal a dead gateway long before the attempt would time out.
        let in_time = tokio::select! {
            in_time = timeout(ANSWER_TIMEOUT, attempt(&path)) => in_time,
            () = group.abandoned(&path, silence_ticks_max) => {
                tried.push(path);
                continue;
            }
        };
        // The gateway is alive, so the delay lies behind it, where another gateway would meet it too.
        let Ok(opened) = in_time else {
            return Err(GroupError::Failed(DialError::RefusedAt { site: site.clone(), answer: Answer::Unreachable }));
        };
        match opened {
            Ok((mut lease, Answer::Accepted)) => {
                lease.tunnel.fail_when(Arc::clone(group).lost(path, call.is_pooled));
                return Ok(lease);
            }
            Ok((lease, answer)) => {
                // A refusal is about this one connection, so the tunnel can carry the next, unless it has expired.
                if answer != Answer::Expired {
                    dialer.pool.put(lease);
                }
                let refused = DialError::RefusedAt { site: site.clone(), answer };
                if !refused.is_gateway_fault() {
                    return Err(GroupError::Failed(refused));
                }
                last_error = GroupError::Failed(refused);
            }
            // This node's certificate would be missing for every other gateway too.
            Err(error @ DialError::NoCertificate) => return Err(GroupError::Failed(error)),
            Err(error) => last_error = GroupError::Failed(no_gateway(site, explain(&error))),
        }
        tried.push(path);
    }
    Err(last_error)
}

/// Sends the call to a gateway of this network, in a tunnel that is made with the caller's own certificate.
async fn open_at_local_gateway(
    dialer: &Dialer,
    source: &Arc<str>,
    path: &Path,
    frame: &Frame,
) -> Result<(Lease, Answer), DialError> {
    let own = dialer.shared.tables.borrow().identities.get(source).cloned().ok_or(DialError::NoCertificate)?;
    let host = &dialer.shared.host;
    let address = path.address();
    let gateway = path.identity();
    let key =
        PoolKey { source: Arc::clone(source), destination: Arc::clone(&gateway), listener: address, netns: host.id() };

    if let Some(mut lease) = dialer.pool.take(&key, &own) {
        match lease.tunnel.open(frame).await {
            Ok(answer) => return Ok((lease, answer)),
            Err(error) => dialer.pool.on_stale(&key, &error),
        }
    }

    // The handshake is boxed, because it is rare and its state is large.
    let server_name = tls::server_name(&gateway);
    let (socket, session) =
        Box::pin(handshake::dial(host, address, &own, server_name, |found| *found == *gateway)).await?;
    let mut lease = Lease { tunnel: Tunnel::new(socket, session), return_to: ReturnTo::WorkerPool(key), own };
    let answer = lease.tunnel.open(frame).await.map_err(|source| DialError::Open { address, source })?;
    Ok((lease, answer))
}

/// Sends the call to a gateway of another site, in one of the tunnels that were made in advance.
async fn open_at_peer_gateway(peer: &Peer, path: &Arc<Path>, frame: &Frame) -> Result<(Lease, Answer), DialError> {
    let mut last_error = io::Error::other("its tunnels were made with outdated certificates");
    for tunnels_tried in 0..TUNNELS_TRIED_MAX {
        let Some(idle) = path.idle_tunnels.take().await else { break };
        if !peer.tls().is_some_and(|current| idle.is_valid(&current)) {
            path.idle_tunnels.on_stale(idle.made_at);
            continue;
        }
        let IdleTunnel { tunnel, own, made_at } = idle;
        let Some(tunnel) = tunnel.resume(&peer.meter) else { continue };
        let mut lease = Lease { tunnel, return_to: ReturnTo::GatewayPath(Arc::clone(path), made_at), own };

        // A stale tunnel discards all idle ones, so only the first tunnel can have been idle for long.
        let limit = if tunnels_tried == 0 { IDLE_TUNNEL_ANSWER_TIMEOUT } else { ANSWER_TIMEOUT };
        match timeout(limit, lease.tunnel.open(frame)).await {
            Ok(Ok(answer)) => return Ok((lease, answer)),
            Ok(Err(error)) => last_error = error,
            Err(elapsed) => last_error = elapsed.into(),
        }
        path.idle_tunnels.on_stale(made_at);
    }
    Err(DialError::Open { address: path.address(), source: last_error })
}

fn no_gateway(site: &Site, reason: String) -> DialError {
    DialError::NoGateway { site: site.clone(), reason }
}
