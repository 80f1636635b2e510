//! Holds connections and requests while their service starts from zero.

use crate::tables::Tables;
use http_codec::RequestHead;
use ingress::embed::{Decision, Rejection, Router};
use ingress::log_failure;
use ingress::waiting::{WAITING, Waiter};
use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long the caller waits for the service. `None` if that has an instance, or if the caller would be denied anyway.
fn wake_timeout(tables: &Tables, Waiter { service, caller }: &Waiter) -> Option<Duration> {
    let limit = tables.services.get(service)?.service.wake_timeout?;
    let is_denied = tables.intentions.of(caller, service) == Some(false)
        && !tables.suspends_denials(service)
        && !tables.has_path_intention(caller, service);
    (!is_denied).then_some(limit)
}

/// Returns at once unless the service is scaled to zero. Returns false if it has got no instance in time.
pub async fn until_awake(mut tables: watch::Receiver<Arc<Tables>>, waiter: Waiter, bytes: usize) -> bool {
    let Some(limit) = wake_timeout(&tables.borrow(), &waiter) else { return true };
    let service = &waiter.service;
    let Some(_place) = WAITING.enter(waiter.clone(), bytes) else {
        log_failure!("refused a call: too many are waiting for service `{service}` to start");
        return false;
    };
    let is_awake = timeout(limit, tables.wait_for(|tables| wake_timeout(tables, &waiter).is_none())).await.is_ok();
    if !is_awake {
        log_failure!("timed out waiting for service `{service}` to start; see `meshctl job status`");
    }
    is_awake
}

/// Makes the requests of a connection wait, which may have stayed open while its service stopped.
pub struct WakingRouter<R> {
    inner: R,
    waiter: Waiter,
    tables: RefCell<watch::Receiver<Arc<Tables>>>,
    /// As of the tables that were last seen.
    is_sleeping: Cell<bool>,
}

impl<R> WakingRouter<R> {
    pub fn new(inner: R, waiter: Waiter, mut tables: watch::Receiver<Arc<Tables>>) -> Self {
        tables.mark_changed();
        Self { inner, waiter, tables: RefCell::new(tables), is_sleeping: Cell::new(false) }
    }
}

impl<R: Router> Router for WakingRouter<R> {
    fn route(&self, request: &mut RequestHead, random: u64) -> Result<Decision, Rejection> {
        self.inner.route(request, random)
    }

    fn is_obsolete(&self) -> bool {
        self.inner.is_obsolete()
    }

    fn is_sleeping(&self) -> bool {
        let mut tables = self.tables.borrow_mut();
        if tables.has_changed().unwrap_or(false) {
            self.is_sleeping.set(wake_timeout(&tables.borrow_and_update(), &self.waiter).is_some());
        }
        self.is_sleeping.get()
    }

    fn until_awake(&self, bytes: usize) -> Pin<Box<dyn Future<Output = bool> + '_>> {
        Box::pin(until_awake(self.tables.borrow().clone(), self.waiter.clone(), bytes))
    }
}
