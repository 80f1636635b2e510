//! The caller's side: serves a program's connection request by request, with a pool that only this caller uses.

use crate::http::HttpEngine;
use crate::http::chain::ChainRouter;
use crate::http::departure::Departures;
use crate::http::table::Source;
use crate::outbound::wake::WakingRouter;
use crate::outbound::{Caller, DialError, Dialer};
use crate::stats::{ConnectionOutcome, Side};
use crate::tables::Tables;
use foldhash::HashMap;
use ingress::embed::{self, Accepted, Dialing, Engine, Pool, Router};
use ingress::waiting::Waiter;
use route_tags::Target;
use std::cell::{Cell, RefCell};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use tokio::net::TcpStream;

/// How often the state of instances that are gone is freed.
const PRUNE_SECONDS: u32 = 10;

/// The connections of one worker to instances.
#[derive(Default)]
pub struct Pools {
    by_caller: RefCell<HashMap<PoolKey, (Weak<Caller>, Pool)>>,
    departures: Rc<Departures>,
    mesh_policy: Cell<u64>,
    seconds: Cell<u32>,
}

/// [`Caller::id`], and the identity that it has for a service.
type PoolKey = (u64, Arc<str>);

/// Where the requests of one connection go.
pub struct OutboundRoute {
    peer: SocketAddr,
    router: Box<dyn Router>,
    pool: Pool,
}

struct MeshDialer {
    dialer: Rc<Dialer>,
    departures: Rc<Departures>,
    /// The pool must not keep the caller's network namespace open.
    caller: Weak<Caller>,
}

impl HttpEngine {
    /// Returns `None` unless the caller's connections to the service's virtual address or upstream are read as HTTP.
    /// `vip_port` is the port of the original destination, or `None` for an upstream that the job declares.
    pub fn route(&self, caller: &Rc<Caller>, service: &str, vip_port: Option<u16>) -> Option<OutboundRoute> {
        let tables = &self.dialer.shared.tables;
        if !tables.borrow().http.services.contains_key(service) {
            return None;
        }
        let service: Arc<str> = service.into();
        let identity = self.dialer.identity(caller, &service);
        let peer = SocketAddr::new(caller.address.unwrap_or(Ipv4Addr::LOCALHOST.into()), 0);
        let source = Source {
            identity: Arc::clone(&identity),
            address: peer.ip(),
            vip_port,
            datacenter: caller.datacenter.clone(),
            options: caller.settings.clone(),
        };

        // The router itself decides, so that it has routes for every connection that is read as HTTP.
        let chain = ChainRouter::new(Arc::clone(&service), source, tables.subscribe());
        if chain.is_obsolete() {
            return None;
        }
        let pool = self.pool(caller, &identity);
        let router = WakingRouter::new(chain, Waiter { service, caller: identity }, tables.subscribe());
        Some(OutboundRoute { peer, router: Box::new(router), pool })
    }

    /// Serves a program's connection as HTTP.
    pub async fn serve_outbound(&self, client: TcpStream, route: OutboundRoute) {
        let OutboundRoute { peer, router, pool } = route;
        self.engine().serve_client(Accepted { stream: client.into(), peer, router }, pool).await;
    }

    /// The pool of one caller and identity. Callers share no connections, because the instance's node authorizes by
    /// tunnel.
    pub(super) fn pool(&self, caller: &Rc<Caller>, identity: &Arc<str>) -> Pool {
        let mut pools = self.pools.by_caller.borrow_mut();
        let (_, pool) = pools.entry((caller.id(), Arc::clone(identity))).or_insert_with(|| {
            let dialer = MeshDialer {
                dialer: Rc::clone(&self.dialer),
                departures: Rc::clone(&self.pools.departures),
                caller: Rc::downgrade(caller),
            };
            (Rc::downgrade(caller), self.engine().pool(identity, Box::new(dialer)))
        });
        pool.clone()
    }
}

impl Pools {
    pub fn on_second(&self, engine: &Engine, tables: &Tables) {
        let table = &tables.http;
        self.departures.on_second(tables);
        self.by_caller.borrow_mut().retain(|_, (caller, _)| caller.strong_count() > 0);
        // Replace the connections when the mesh policy changes. A busy one could otherwise stay unencrypted for ever.
        if self.mesh_policy.replace(table.mesh_policy) != table.mesh_policy {
            engine.retire_connections();
        }
        if self.seconds.replace((self.seconds.get() + 1) % PRUNE_SECONDS) == 0 {
            let (routes, addresses) = table.contents();
            engine.retain(|route| routes.contains(route), |address| addresses.contains(&address));
        }
    }
}

impl embed::Dialer for MeshDialer {
    fn dial<'a>(&'a self, target: &'a Target) -> Dialing<'a> {
        Box::pin(async move {
            let caller = self.caller.upgrade().ok_or(io::ErrorKind::NotConnected)?;
            let dialed = self.dialer.dial(&caller, &target.service, target.address).await;
            let outcome = match &dialed {
                Ok(_) => ConnectionOutcome::Connected,
                Err(error) if error.is_denied() => ConnectionOutcome::Denied,
                Err(error) => ConnectionOutcome::Failed(error.to_string()),
            };
            let source = self.dialer.identity(&caller, &target.service);
            self.dialer.shared.stats.record(&source, &target.service, Side::Outbound, outcome);
            let upstream = dialed.map_err(io_error)?;
            Ok(self.departures.watch(upstream, &target.service, target.address))
        })
    }
}

/// The engine answers `PermissionDenied` with 403, and tries another instance after any other error.
fn io_error(error: DialError) -> io::Error {
    let kind = if error.is_denied() { io::ErrorKind::PermissionDenied } else { io::ErrorKind::ConnectionRefused };
    io::Error::new(kind, error)
}
