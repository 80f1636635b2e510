//! Lists the kernel's interfaces, addresses, routes and neighbours.

use crate::error::Error;
use futures::{Stream, TryStreamExt};
use rtnetlink::Handle;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::AddressMessage;
use rtnetlink::packet_route::link::LinkMessage;
use rtnetlink::packet_route::neighbour::NeighbourMessage;
use rtnetlink::packet_route::route::RouteMessage;

/// A change during a dump interrupts it, and each allocation that starts or stops makes several.
const ATTEMPTS_MAX: usize = 50;

pub(crate) async fn links(handle: &Handle) -> Result<Vec<LinkMessage>, Error> {
    complete(|| handle.link().dump().execute()).await.map_err(Error::netlink("list the interfaces"))
}

pub(crate) async fn addresses(handle: &Handle) -> Result<Vec<AddressMessage>, Error> {
    complete(|| handle.address().dump().execute()).await.map_err(Error::netlink("list the addresses"))
}

/// The routes of all tables.
pub(crate) async fn routes(handle: &Handle, family: AddressFamily) -> Result<Vec<RouteMessage>, Error> {
    complete(|| handle.route().dump().match_family(family).execute()).await.map_err(Error::netlink("list the routes"))
}

pub(crate) async fn neighbours(handle: &Handle) -> Result<Vec<NeighbourMessage>, Error> {
    complete(|| handle.neighbour().dump().execute()).await.map_err(Error::netlink("list the neighbours"))
}

/// Repeats a dump that was interrupted, because that may lack entries which existed all the time.
async fn complete<T, S>(dump: impl Fn() -> S) -> Result<Vec<T>, rtnetlink::Error>
where
    S: Stream<Item = Result<T, rtnetlink::Error>>,
{
    for _ in 1..ATTEMPTS_MAX {
        match dump().try_collect().await {
            Err(rtnetlink::Error::IncompleteDump) => {}
            result => return result,
        }
    }
    dump().try_collect().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    async fn after_interruptions(count: usize) -> Result<Vec<u8>, rtnetlink::Error> {
        let attempts = Cell::new(0);
        complete(|| {
            let is_interrupted = attempts.replace(attempts.get() + 1) < count;
            futures::stream::iter([Ok(1), if is_interrupted { Err(rtnetlink::Error::IncompleteDump) } else { Ok(2) }])
        })
        .await
    }

    #[tokio::test]
    async fn an_interrupted_dump_is_repeated_up_to_a_limit() {
        assert_eq!(after_interruptions(ATTEMPTS_MAX - 1).await.unwrap(), [1, 2]);
        assert!(matches!(after_interruptions(ATTEMPTS_MAX).await, Err(rtnetlink::Error::IncompleteDump)));
    }
}
