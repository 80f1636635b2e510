//! Watches, on which blocking queries and background tasks wait for changes. A command wakes only the watches that it
//! affects, even if there are thousands of others.

use catalog::{Batch, Catalog, Change, Row};
use cluster_state::Table;
use model::{Allocation, Instance, JobId, NodeId};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use tokio::sync::Notify;
use uuid::Uuid;

/// What a task can wait for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Topic {
    Table(Table),
    /// The instances of a service. Create it with [`Topic::service`].
    Service(String),
    /// All keys with this prefix.
    Keys(String),
    AllocsOf(NodeId),
    /// The allocations assigned to a node. Its own reports change them only if an allocation has ended.
    AssignmentsOf(NodeId),
    /// An allocation, evaluation, deployment or node.
    Row(Uuid),
    /// A job with its allocations, evaluations and deployments.
    Job(JobId),
    /// The checks of any service.
    Checks,
    /// The routing data for agents.
    Routing,
}

impl Topic {
    /// The topic for a service, whose name is case-insensitive.
    pub fn service(name: &str) -> Self {
        Self::Service(name.to_ascii_lowercase())
    }
}

#[derive(Default)]
pub struct Watches {
    registry: Mutex<Registry>,
}

type Watchers = BTreeMap<u64, Arc<Notify>>;

#[derive(Default)]
struct Registry {
    last: u64,
    by_topic: HashMap<Topic, Watchers>,
    /// Watchers of [`Topic::Keys`], by prefix.
    by_prefix: BTreeMap<String, Watchers>,
    /// Watchers of [`Topic::Row`]. Commands change thousands of rows, and mostly nobody waits for any.
    by_row: BTreeMap<Uuid, Watchers>,
}

/// A registered watch. Dropping it ends the registration.
pub struct Watch {
    watches: Arc<Watches>,
    number: u64,
    topics: Vec<Topic>,
    notify: Arc<Notify>,
}

impl Watches {
    /// Registers a watch, which notices every change of the topics from now on. To miss nothing, read the state after
    /// this call and not before.
    pub fn subscribe(self: &Arc<Self>, topics: Vec<Topic>) -> Watch {
        let notify = Arc::new(Notify::new());
        let mut waiting = self.lock();
        waiting.last += 1;
        let number = waiting.last;
        for topic in &topics {
            waiting.insert(number, topic, &notify);
        }
        drop(waiting);
        Watch { watches: Arc::clone(self), number, topics, notify }
    }

    /// Wakes the watches affected by the command that changed `older` to `newer`. `batch` lists its changes; if the
    /// state was restored, all are woken.
    pub fn wake(&self, older: &Catalog, newer: &Catalog, batch: Option<&Batch>) {
        let waiting = self.lock();
        if newer.restored_at() != older.restored_at() {
            waiting.wake_all();
            return;
        }

        // Some topics follow from a comparison of the two states.
        for table in newer.tables_since(older) {
            waiting.wake(&Topic::Table(table));
        }
        if newer.routing_generation() != older.routing_generation() {
            waiting.wake(&Topic::Routing);
        }
        if newer.services().checks_index() != older.services().checks_index() {
            waiting.wake(&Topic::Checks);
        }

        // Many rows may share a topic, so these topics are collected first and woken once.
        let mut services = BTreeSet::new();
        let mut nodes = BTreeSet::new();
        let mut jobs = BTreeSet::new();
        let mut assigned = BTreeSet::new();
        let mut keys = Vec::new();
        services.extend(newer.services().health_changed_since(older.services()));
        for change in batch.iter().flat_map(|batch| &batch.changes) {
            match change {
                Change::Instances(row) => services.extend(names(row)),
                Change::Kv(row) => keys.extend(before_and_after(row).take(1).map(|entry| entry.key.as_str())),
                Change::Allocation(row) => {
                    nodes.extend(before_and_after(row).map(|alloc| alloc.node_id));
                    assigned.extend(node_to_notify(row));
                    if let Some(alloc) = before_and_after(row).next() {
                        waiting.wake_row(alloc.id.0);
                    }
                    jobs.extend(before_and_after(row).map(|alloc| alloc.job_id()));
                }
                Change::Evaluation(row) => {
                    if let Some(eval) = before_and_after(row).next() {
                        waiting.wake_row(eval.id.0);
                    }
                    jobs.extend(before_and_after(row).map(|eval| &eval.job_id));
                }
                Change::Deployment(row) => {
                    if let Some(deployment) = before_and_after(row).next() {
                        waiting.wake_row(deployment.id.0);
                    }
                    jobs.extend(before_and_after(row).map(|deployment| &deployment.job_id));
                }
                Change::Node(row) => {
                    if let Some(node) = before_and_after(row).next() {
                        waiting.wake_row(node.id.0);
                    }
                }
                Change::Job(row) => jobs.extend(before_and_after(row).map(|job| &job.id)),
                // These are watched by table.
                Change::Variable(_) | Change::Session(_) | Change::Namespace(_) | Change::Quota(_) => {}
                Change::Volume(_)
                | Change::HostVolume(_)
                | Change::Pool(_)
                | Change::Policy(_)
                | Change::Role(_)
                | Change::Token(_) => {}
                Change::Intention(_) | Change::Server(_) | Change::Region(_) => {}
            }
        }

        waiting.wake_keys(keys);
        for id in nodes {
            waiting.wake(&Topic::AllocsOf(id));
        }
        for id in assigned {
            waiting.wake(&Topic::AssignmentsOf(id));
        }
        // A change of a child job also concerns its parent. A job that was just removed is only in the older state.
        let mut concerned: BTreeSet<&JobId> = jobs.clone();
        for id in jobs {
            if let Some(job) = newer.jobs().get(id).or_else(|| older.jobs().get(id))
                && let Some(parent) = &job.parent
            {
                concerned.insert(parent);
            }
        }
        for id in concerned {
            waiting.wake(&Topic::Job(id.clone()));
        }
        for name in services {
            waiting.wake(&Topic::service(name));
        }
    }

    /// Wakes all watches, because the state was replaced.
    pub fn wake_all(&self) {
        self.lock().wake_all();
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock()
    }
}

impl Registry {
    fn insert(&mut self, number: u64, topic: &Topic, notify: &Arc<Notify>) {
        let watchers = match topic {
            Topic::Keys(prefix) => self.by_prefix.entry(prefix.clone()).or_default(),
            Topic::Row(id) => self.by_row.entry(*id).or_default(),
            topic => self.by_topic.entry(topic.clone()).or_default(),
        };
        watchers.insert(number, Arc::clone(notify));
    }

    fn remove(&mut self, number: u64, topic: &Topic) {
        let watchers = match topic {
            Topic::Keys(prefix) => self.by_prefix.get_mut(prefix),
            Topic::Row(id) => self.by_row.get_mut(id),
            topic => self.by_topic.get_mut(topic),
        };
        let Some(watchers) = watchers else { return };
        watchers.remove(&number);
        if watchers.is_empty() {
            match topic {
                Topic::Keys(prefix) => self.by_prefix.remove(prefix),
                Topic::Row(id) => self.by_row.remove(id),
                topic => self.by_topic.remove(topic),
            };
        }
    }

    fn wake(&self, topic: &Topic) {
        if let Some(watchers) = self.by_topic.get(topic) {
            notify_all(watchers);
        }
    }

    fn wake_row(&self, id: Uuid) {
        if let Some(watchers) = self.by_row.get(&id) {
            notify_all(watchers);
        }
    }

    /// Wakes watches for the prefixes of the changed keys. One command may change a million keys, and there may be
    /// thousands of watches, so this looks up the smaller set in the larger: the registered prefixes, or all prefixes
    /// of the keys.
    fn wake_keys(&self, mut keys: Vec<&str>) {
        if self.by_prefix.len() < keys.iter().map(|key| key.len()).sum() {
            keys.sort_unstable();
            for (prefix, watchers) in &self.by_prefix {
                // If any key has the prefix, the first one that does not sort before the prefix has it.
                let first = keys.partition_point(|key| *key < prefix.as_str());
                if keys.get(first).is_some_and(|key| key.starts_with(prefix)) {
                    notify_all(watchers);
                }
            }
        } else {
            for key in keys {
                for end in 0..=key.len() {
                    if let Some(prefix) = key.get(..end)
                        && let Some(watchers) = self.by_prefix.get(prefix)
                    {
                        notify_all(watchers);
                    }
                }
            }
        }
    }

    fn wake_all(&self) {
        for watchers in self.by_topic.values().chain(self.by_prefix.values()).chain(self.by_row.values()) {
            notify_all(watchers);
        }
    }
}

fn notify_all(watchers: &Watchers) {
    for notify in watchers.values() {
        notify.notify_one();
    }
}

impl Watch {
    /// Resolves if there was a change since the last call, or since this watch was created.
    pub async fn changed(&self) {
        self.notify.notified().await;
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut waiting = self.watches.lock();
        for topic in &self.topics {
            waiting.remove(self.number, topic);
        }
    }
}

/// The record before and after the change.
fn before_and_after<T>(row: &Row<T>) -> impl Iterator<Item = &T> {
    row.before.iter().chain(&row.after)
}

/// The node that has to be notified of this change, if any.
fn node_to_notify(row: &Row<Arc<Allocation>>) -> Option<NodeId> {
    match (&row.before, &row.after) {
        (Some(before), Some(after)) if before.is_live() == after.is_live() && before.has_same_desired_state(after) => {
            None
        }
        _ => before_and_after(row).next().map(|alloc| alloc.node_id),
    }
}

fn names(row: &Row<Arc<Vec<Instance>>>) -> impl Iterator<Item = &str> {
    before_and_after(row).flat_map(|instances| instances.iter()).map(|instance| instance.service.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixtures;
    use cluster_state::{CatalogImage, KvEntry};
    use futures::FutureExt;
    use model::{ClientStatus, DesiredStatus, Index, Job, TaskGroup};

    fn with_key(index: u64, key: &str) -> Catalog {
        let created_at_index = Index(index);
        let modified_at_index = Index(index);
        let entry = KvEntry {
            key: key.to_owned(),
            value: vec![],
            flags: 0,
            session: None,
            lock_index: 0,
            created_at_index,
            modified_at_index,
        };
        let tables = vec![(Table::Kv, Index(index))];
        Catalog::from_image(CatalogImage {
            index: Index(index),
            kv: vec![Arc::new(entry)],
            tables,
            ..CatalogImage::default()
        })
    }

    #[test]
    fn a_change_wakes_only_the_affected_watches() {
        let watches = Arc::<Watches>::default();
        let topics = [
            Topic::Keys("app/limit".to_owned()),
            Topic::Keys("app/".to_owned()),
            Topic::Keys(String::new()),
            Topic::Table(Table::Kv),
            Topic::Keys("app/limits".to_owned()),
            Topic::Table(Table::Jobs),
            Topic::Service("app".to_owned()),
            Topic::Row(Uuid::nil()),
        ];
        let subscriptions = topics.map(|topic| watches.subscribe(vec![topic]));
        let older = Catalog::default();
        let newer = with_key(3, "app/limit");
        let batch = Batch { index: 3, changes: newer.changes_since(&older) };
        watches.wake(&older, &newer, Some(&batch));
        let woken: Vec<bool> = subscriptions.iter().map(|waiter| waiter.changed().now_or_never().is_some()).collect();
        assert_eq!(woken, [true, true, true, true, false, false, false, false]);
        watches.wake_all();
        assert!(subscriptions.iter().all(|waiter| waiter.changed().now_or_never().is_some()));
        drop(subscriptions);
        let waiting = watches.lock();
        assert!(waiting.by_topic.is_empty() && waiting.by_prefix.is_empty() && waiting.by_row.is_empty());
    }

    #[test]
    fn a_node_is_notified_of_assignments_and_terminations_but_not_of_its_own_reports() {
        let job = Job { groups: vec![TaskGroup::named("g")], ..Job::named("web") };
        let node = fixtures::node(1);
        let runs = Arc::new(fixtures::alloc(1, &Arc::new(job), &node));
        let is_notified = |before: Option<&Arc<Allocation>>, after: Option<Allocation>| {
            node_to_notify(&Row { before: before.cloned(), after: after.map(Arc::new) }) == Some(node.id)
        };
        let same = || Allocation::clone(&runs);
        assert!(is_notified(None, Some(same())) && is_notified(Some(&runs), None));
        assert!(is_notified(Some(&runs), Some(Allocation { desired: DesiredStatus::Stop, ..same() })));
        assert!(is_notified(Some(&runs), Some(Allocation { client: ClientStatus::Lost, ..same() })));
        assert!(!is_notified(Some(&runs), Some(Allocation { client: ClientStatus::Pending, ..same() })));
    }

    #[test]
    fn keys_wake_prefix_watches_with_either_lookup_strategy() {
        let woken = |others: usize| {
            let watches = Arc::<Watches>::default();
            let waiting = |prefix: &str| watches.subscribe(vec![Topic::Keys(prefix.to_owned())]);
            let _others: Vec<Watch> = (0..others).map(|number| waiting(&format!("z{number}"))).collect();
            let subscriptions = ["", "app/", "app/é", "app/b", "b", "bc"].map(waiting);
            watches.lock().wake_keys(vec!["b", "app/éa"]);
            subscriptions.map(|waiter| waiter.changed().now_or_never().is_some())
        };
        assert_eq!(woken(0), [true, true, true, false, true, false]);
        assert_eq!(woken(100), woken(0));
    }
}
