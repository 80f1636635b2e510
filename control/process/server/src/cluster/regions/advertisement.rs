//! Advertisements as protobuf. `gossip` checks their contents.

use gossip::{Advertisement, Liveness, Region, Route, Server, Violation};
use std::sync::Arc;
use wire::pb;

pub(super) fn to_pb(advertisement: &Advertisement) -> pb::RegionAdvertisement {
    let route = |route: &Route| pb::RegionRoute {
        region: Some(region_to_pb(&route.region)),
        path: route.path.clone(),
        is_alive: (route.liveness != Liveness::Unknown).then_some(route.liveness == Liveness::Alive),
    };
    pb::RegionAdvertisement {
        own: Some(region_to_pb(&advertisement.own)),
        others: advertisement.others.iter().map(route).collect(),
        revoked: advertisement.revoked.iter().cloned().collect(),
    }
}

pub(super) fn from_pb(message: pb::RegionAdvertisement) -> Result<Advertisement, Violation> {
    let route = |route: pb::RegionRoute| {
        let liveness = match route.is_alive {
            Some(true) => Liveness::Alive,
            Some(false) => Liveness::Failed,
            None => Liveness::Unknown,
        };
        Ok(Route { region: region_from_pb(route.region)?, path: route.path, liveness })
    };
    Ok(Advertisement {
        own: region_from_pb(message.own)?,
        others: message.others.into_iter().map(route).collect::<Result<_, Violation>>()?,
        revoked: message.revoked.into_iter().collect(),
    })
}

fn region_to_pb(region: &Region) -> pb::GossipedRegion {
    let Region { name, cluster_id, version, is_transitive, datacenters, servers } = region.clone();
    let server = |Server { name, address, datacenter, is_alive }: Server| pb::GossipedServer {
        name,
        address: address.to_string(),
        datacenter,
        is_alive,
    };
    let servers = servers.into_iter().map(server).collect();
    pb::GossipedRegion { name, cluster_id, version, is_transitive, datacenters, servers }
}

fn region_from_pb(message: Option<pb::GossipedRegion>) -> Result<Arc<Region>, Violation> {
    let pb::GossipedRegion { name, cluster_id, version, is_transitive, datacenters, servers } =
        message.ok_or(Violation::Malformed("region"))?;
    let server = |pb::GossipedServer { name, address, datacenter, is_alive }: pb::GossipedServer| {
        let address = address.parse().map_err(|_| Violation::Malformed("address of a server"))?;
        Ok(Server { name, address, datacenter, is_alive })
    };
    let servers = servers.into_iter().map(server).collect::<Result<_, Violation>>()?;
    Ok(Arc::new(Region { name, cluster_id, version, is_transitive, datacenters, servers }))
}
