//! The background work for linked regions. A cluster without links does none.

use super::reverse::LINGER;
use super::transport::credentials_digest;
use super::{Regions, when_removed};
use cluster_state::{RegionLink, Table};
use futures::future::join_all;
use model::LinkId;
use server_core::state::watch::Topic;
use server_core::util::KeyedTasks;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const STEP_INTERVAL: Duration = Duration::from_millis(250);
/// After how many steps this region's own record is computed again.
const STEPS_PER_RECORD: u64 = 8;
/// How long the side that has accepted a link may have to wait for its certificate.
const FIRST_CONTACT_DELAY: Duration = Duration::from_secs(1);

impl Regions {
    pub(crate) async fn run(self: Arc<Self>) {
        let changes = self.replica.watches().subscribe(vec![Topic::Table(Table::Cluster)]);
        let mut links = KeyedTasks::default();
        let mut introductions = KeyedTasks::default();
        let mut steps = 0u64;
        loop {
            let catalog = self.replica.snapshot();
            self.contacts.lock().retain(|id, _| catalog.regions().link(*id).is_some());

            // Without links, sleep until the cluster changes. The first step after that computes this region's record.
            if catalog.regions().links().next().is_none() {
                drop(catalog);
                steps = 0;
                changes.changed().await;
                continue;
            }

            if steps.is_multiple_of(STEPS_PER_RECORD) {
                self.update_own_record(&catalog);
            }
            steps += 1;
            self.gossip_step(&catalog);

            // Start the tasks that are not running yet.
            for link in catalog.regions().links() {
                links.run(link.id, Arc::clone(&self).maintain(link.id));
            }
            drop(catalog);
            if self.settings.transitive {
                introductions.run((), Arc::clone(&self).seek_introductions());
            }

            sleep(STEP_INTERVAL).await;
        }
    }

    /// Each link has its own task, so that a region that does not respond delays no other.
    async fn maintain(self: Arc<Self>, id: LinkId) {
        let work = async {
            if self.link(id).is_some_and(|link| link.certificate_pem.is_empty()) {
                sleep(FIRST_CONTACT_DELAY).await;
            }
            tokio::join!(self.exchange_hellos(id), self.pull_advertisements(id), self.keep_connected(id));
        };

        // The connections outlive the link for a moment, so that the response to the call that removed it arrives.
        let removed = async {
            when_removed(Arc::clone(&self.replica), id).await;
            sleep(LINGER).await;
        };
        tokio::select! {
            () = work => {}
            () = removed => {}
        }
    }

    async fn keep_connected(&self, id: LinkId) {
        while let Some(link) = self.link(id) {
            tokio::select! {
                _ = join_all(link.servers.iter().map(|address| self.offer_reverse(&link, *address))) => return,
                () = self.when_outdated(&link) => {}
            }
            // The offers were cancelled, so they have not removed their own entries.
            self.contacts.with(id, |contact| contact.paths.direct.clear());
        }
    }

    /// Resolves when the link has other servers or credentials.
    async fn when_outdated(&self, link: &RegionLink) {
        let changes = self.replica.watches().subscribe(vec![Topic::Table(Table::Cluster)]);
        let is_same =
            |now: Arc<RegionLink>| now.servers == link.servers && credentials_digest(&now) == credentials_digest(link);
        while self.link(link.id).is_none_or(is_same) {
            changes.changed().await;
        }
    }
}
