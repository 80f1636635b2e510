//! Keeps every server's traffic store like the leader's, so that any of them can answer queries or take over.
//!
//! Followers poll the leader. A new leader asks each other server once, because it may have restarted, or have missed
//! the last steps of its predecessor.

use super::Traffic;
use model::ServerId;
use pki::RPC_MESSAGE_BYTES_MAX;
use server_core::clock;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;
use tonic::transport::Channel;
use traffic::{MIRROR_INTERVAL, Mirror};
use wire::pb;
use wire::pb::traffic_mirror_client::TrafficMirrorClient;

const FETCH_TIMEOUT: Duration = Duration::from_secs(20);

/// Another server's store. It has a connection of its own, so that large blocks delay no forwarded command.
struct Source {
    client: TrafficMirrorClient<Channel>,
    mirror: Mirror,
}

pub(super) async fn run(traffic: &Traffic) {
    loop {
        let leader = traffic.replica.leader();
        let copy = async {
            match leader {
                Some(id) if id == traffic.replica.id() => backfill(traffic).await,
                Some(id) => follow(traffic, id).await,
                None => {}
            }
            std::future::pending().await
        };
        let leader_changed = async {
            while traffic.replica.leader() == leader {
                sleep(MIRROR_INTERVAL / 2).await;
            }
        };
        tokio::select! {
            () = copy => {}
            () = leader_changed => {}
        }
    }
}

async fn backfill(traffic: &Traffic) {
    for id in traffic.replica.peers().known().into_iter().filter(|id| *id != traffic.replica.id()) {
        let fetched = async { Source::new(traffic, id)?.catch_up(traffic).await };
        if let Err(status) = fetched.await {
            tracing::debug!(server = id.0, reason = status.message(), "failed to fetch earlier traffic metrics");
        }
    }
}

async fn follow(traffic: &Traffic, leader: ServerId) {
    loop {
        let Err(status) = poll(traffic, leader).await;
        tracing::debug!(server = leader.0, reason = status.message(), "failed to fetch traffic metrics; will retry");
        sleep(MIRROR_INTERVAL).await;
    }
}

async fn poll(traffic: &Traffic, leader: ServerId) -> Result<std::convert::Infallible, Status> {
    let mut source = Source::new(traffic, leader)?;
    loop {
        let next = Instant::now() + MIRROR_INTERVAL;
        source.catch_up(traffic).await?;
        sleep_until(next).await;
    }
}

impl Source {
    fn new(traffic: &Traffic, id: ServerId) -> Result<Self, Status> {
        let channel =
            traffic.replica.peers().dedicated_channel(id).ok_or_else(server_core::raft::peers::unknown_address)?;
        let client = TrafficMirrorClient::new(channel).max_decoding_message_size(RPC_MESSAGE_BYTES_MAX);
        Ok(Self { client, mirror: Mirror::default() })
    }

    /// Fetches until the other server has nothing that this one lacks.
    async fn catch_up(&mut self, traffic: &Traffic) -> Result<(), Status> {
        loop {
            let inventory = self.mirror.inventory(&traffic.snapshot(), clock::now());
            let fetched = timeout(FETCH_TIMEOUT, self.client.fetch(wire::traffic::encode_inventory(&inventory))).await;
            let Ok(response) = fetched else { return Err(Status::deadline_exceeded("timed out")) };
            let message = response?.into_inner();
            let has_more = message.has_more;
            let mut mirror = std::mem::take(&mut self.mirror);
            let applied = traffic.update(move |store| match wire::traffic::decode_transfer(message) {
                Ok(transfer) => {
                    mirror.apply(transfer, store, clock::now());
                    Ok(mirror)
                }
                Err(error) => Err(error),
            });
            self.mirror = applied.await.map_err(|error| Status::internal(format!("invalid reply: {error}")))?;
            if !has_more {
                return Ok(());
            }
        }
    }
}

impl Traffic {
    /// Answers another server's mirror.
    pub async fn transfer(&self, inventory: pb::TrafficInventory) -> Result<pb::TrafficTransfer, Status> {
        let inventory = wire::traffic::decode_inventory(inventory)
            .map_err(|error| Status::invalid_argument(format!("invalid inventory: {error}")))?;
        let snapshot = self.snapshot();
        let encoded =
            tokio::task::spawn_blocking(move || wire::traffic::encode_transfer(&snapshot.transfer(&inventory)));
        encoded.await.map_err(|error| Status::internal(error.to_string()))
    }
}
