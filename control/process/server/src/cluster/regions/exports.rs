//! Serves the stream of this region's exports. Any server can, for as long as it has a leader.

use super::calling_link;
use cluster_state::Table;
use exports::{Exporter, Pace, limits};
use futures::stream::{BoxStream, StreamExt, unfold};
use model::LinkId;
use server_core::raft::Replica;
use server_core::state::watch::{Topic, Watch};
use server_core::util::{KeyedLimit, Permit};
use std::sync::Arc;
use tokio::time::{Instant, sleep_until};
use tonic::{Request, Response, Status};
use wire::pb;
use wire::pb::exports_server::{Exports, ExportsServer};

/// A region needs one. The others are for those of its earlier leaders, which have not timed out yet.
const STREAMS_PER_LINK_MAX: usize = 4;

pub(crate) struct ExportService {
    replica: Arc<Replica>,
    streams: KeyedLimit<LinkId>,
}

struct Feed {
    replica: Arc<Replica>,
    changes: Watch,
    exporter: Exporter,
    pace: Pace,
    started: Instant,
    next_round: Instant,
    _permit: Permit<LinkId>,
}

impl ExportService {
    pub(crate) fn server(replica: Arc<Replica>) -> ExportsServer<Self> {
        ExportsServer::new(Self { replica, streams: KeyedLimit::new(STREAMS_PER_LINK_MAX) })
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
    }
}

#[tonic::async_trait]
impl Exports for ExportService {
    type WatchStream = BoxStream<'static, Result<pb::ExportUpdate, Status>>;

    async fn watch(&self, request: Request<pb::WatchExportsRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let link = calling_link(&request)?;
        let permit = self.streams.try_acquire(link.id);
        let permit = permit.ok_or_else(|| Status::unavailable("too many streams of exports are open"))?;

        // A server that is behind would take the other region back to an older state.
        self.replica.read_barrier().await.map_err(|error| Status::unavailable(error.to_string()))?;

        let topics = [Table::Services, Table::Nodes, Table::Cluster].map(Topic::Table);
        let feed = Feed {
            replica: Arc::clone(&self.replica),
            changes: self.replica.watches().subscribe(topics.into()),
            exporter: Exporter::new(&link.region),
            pace: Pace::default(),
            started: Instant::now(),
            next_round: Instant::now(),
            _permit: permit,
        };
        Ok(Response::new(unfold(feed, Feed::next).boxed()))
    }
}

impl Feed {
    /// Runs only when the connection has room, so changes for a slow region are merged and not queued. Ends when this
    /// server no longer hears of changes.
    async fn next(mut self) -> Option<(Result<pb::ExportUpdate, Status>, Self)> {
        let mut status = self.replica.status().clone();
        loop {
            if self.next_round > Instant::now() {
                sleep_until(self.next_round).await;
            }
            let update = self.exporter.next_update(&self.replica.snapshot());
            let bytes = update.as_ref().map_or(0, limits::update_bytes);
            self.next_round = Instant::now() + self.pace.charge(self.started.elapsed(), bytes);

            if let Some(update) = update {
                return Some((Ok(wire::exports::encode(&update)), self));
            }

            // The region is up to date, so wait for a change.
            let leaderless = async {
                let _ = status.wait_for(|status| status.leader.is_none_or(|id| id == 0)).await;
            };
            tokio::select! {
                () = self.changes.changed() => {}
                () = leaderless => return None,
            }
        }
    }
}
