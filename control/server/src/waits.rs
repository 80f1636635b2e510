//! Wakes tasks that wait for changes. A command wakes only those it concerns, even if thousands of
//! others are waiting.

use catalog::{Batch, Catalog, Change, Row};
use model::{Allocation, Instance, JobId, NodeId, Table};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;
use uuid::Uuid;

/// What a task can wait for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Topic {
    Table(Table),
    /// The instances of a service. Create it with [`Topic::service`].
    Service(String),
    /// All keys with this prefix.
    Keys(String),
    AllocsOf(NodeId),
    /// What a node is to run. What it reports itself changes that only if an allocation has ended.
    OrdersFor(NodeId),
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
pub(crate) struct Waits {
    waiting: Mutex<Waiting>,
}

type Sleepers = BTreeMap<u64, Arc<Notify>>;

#[derive(Default)]
struct Waiting {
    last: u64,
    by_topic: HashMap<Topic, Sleepers>,
    /// Waiters of [`Topic::Keys`], by prefix.
    by_prefix: BTreeMap<String, Sleepers>,
    /// Waiters of [`Topic::Row`]. Commands change thousands of rows, and mostly nobody waits for any.
    by_row: BTreeMap<Uuid, Sleepers>,
}

/// A registered waiter. Dropping it ends the registration.
pub(crate) struct Waiter {
    waits: Arc<Waits>,
    number: u64,
    topics: Vec<Topic>,
    notify: Arc<Notify>,
}

impl Waits {
    /// Registers a waiter, which notices every change of the topics from now on. To miss nothing,
    /// read the state after this call and not before.
    pub fn join(self: &Arc<Self>, topics: Vec<Topic>) -> Waiter {
        let notify = Arc::new(Notify::new());
        let mut waiting = self.lock();
        waiting.last += 1;
        let number = waiting.last;
        topics.iter().for_each(|topic| waiting.enter(number, topic, &notify));
        drop(waiting);
        Waiter { waits: Arc::clone(self), number, topics, notify }
    }

    /// Wakes the waiters concerned by the command that changed `older` to `newer`. `batch` lists
    /// its changes; if the state was restored, all are woken.
    pub fn wake(&self, older: &Catalog, newer: &Catalog, batch: Option<&Batch>) {
        let waiting = self.lock();
        if newer.restored_at() != older.restored_at() {
            return waiting.wake_all();
        }
        newer.tables_since(older).for_each(|table| waiting.wake(&Topic::Table(table)));
        if newer.routing_generation() != older.routing_generation() {
            waiting.wake(&Topic::Routing);
        }
        if newer.checks_index() != older.checks_index() {
            waiting.wake(&Topic::Checks);
        }
        let (mut services, mut nodes, mut jobs) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        let (mut ordered, mut keys) = (BTreeSet::new(), Vec::new());
        services.extend(newer.checked_since(older));
        for change in batch.iter().flat_map(|batch| &batch.changes) {
            match change {
                Change::Instances(row) => services.extend(names(row)),
                Change::Kv(row) => keys.extend(either(row).take(1).map(|entry| entry.key.as_str())),
                Change::Allocation(row) => {
                    nodes.extend(either(row).map(|alloc| alloc.node_id));
                    ordered.extend(ordered_node(row));
                    either(row).take(1).for_each(|alloc| waiting.wake_row(alloc.id.0));
                    jobs.extend(either(row).map(|alloc| alloc.job_id()));
                }
                Change::Evaluation(row) => {
                    either(row).take(1).for_each(|eval| waiting.wake_row(eval.id.0));
                    jobs.extend(either(row).map(|eval| &eval.job_id));
                }
                Change::Deployment(row) => {
                    either(row).take(1).for_each(|deployment| waiting.wake_row(deployment.id.0));
                    jobs.extend(either(row).map(|deployment| &deployment.job_id));
                }
                Change::Node(row) => either(row).take(1).for_each(|node| waiting.wake_row(node.id.0)),
                Change::Job(row) => jobs.extend(either(row).map(|job| &job.id)),
                // Whoever waits for one of these waits for its table.
                Change::Variable(_) | Change::Session(_) | Change::Namespace(_) | Change::Quota(_) => {}
                Change::Volume(_) | Change::Pool(_) | Change::Policy(_) | Change::Role(_) | Change::Token(_) => {}
                Change::Intention(_) | Change::Server(_) | Change::Region(_) => {}
            }
        }
        waiting.wake_keys(keys);
        nodes.into_iter().for_each(|id| waiting.wake(&Topic::AllocsOf(id)));
        ordered.into_iter().for_each(|id| waiting.wake(&Topic::OrdersFor(id)));
        let parents = jobs.iter().filter_map(|id| newer.job(id).or_else(|| older.job(id))?.parent.as_ref());
        let concerned: BTreeSet<&JobId> = parents.chain(jobs.iter().copied()).collect();
        concerned.into_iter().for_each(|id| waiting.wake(&Topic::Job(id.clone())));
        services.into_iter().for_each(|name| waiting.wake(&Topic::service(name)));
    }

    /// Wakes all waiters, because the state was replaced.
    pub fn wake_all(&self) {
        self.lock().wake_all();
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Waiting {
    fn enter(&mut self, number: u64, topic: &Topic, notify: &Arc<Notify>) {
        let sleepers = match topic {
            Topic::Keys(prefix) => self.by_prefix.entry(prefix.clone()).or_default(),
            Topic::Row(id) => self.by_row.entry(*id).or_default(),
            topic => self.by_topic.entry(topic.clone()).or_default(),
        };
        sleepers.insert(number, Arc::clone(notify));
    }

    fn leave(&mut self, number: u64, topic: &Topic) {
        let was_last = |sleepers: &mut Sleepers| {
            sleepers.remove(&number);
            sleepers.is_empty()
        };
        match topic {
            Topic::Keys(prefix) if self.by_prefix.get_mut(prefix).is_some_and(was_last) => {
                self.by_prefix.remove(prefix);
            }
            Topic::Row(id) if self.by_row.get_mut(id).is_some_and(was_last) => drop(self.by_row.remove(id)),
            topic if self.by_topic.get_mut(topic).is_some_and(was_last) => drop(self.by_topic.remove(topic)),
            _ => {}
        }
    }

    fn wake(&self, topic: &Topic) {
        self.by_topic.get(topic).into_iter().for_each(rouse);
    }

    fn wake_row(&self, id: Uuid) {
        self.by_row.get(&id).into_iter().for_each(rouse);
    }

    /// Wakes waiters for the prefixes of the changed keys. One command may change a million keys,
    /// and there may be thousands of waiters, so this looks up the smaller set in the larger: the
    /// registered prefixes, or all prefixes of the keys.
    fn wake_keys(&self, mut keys: Vec<&str>) {
        if self.by_prefix.len() < keys.iter().map(|key| key.len()).sum() {
            keys.sort_unstable();
            let begins_one = |prefix: &str| {
                let first = keys.partition_point(|key| *key < prefix);
                keys.get(first).is_some_and(|key| key.starts_with(prefix))
            };
            self.by_prefix.iter().filter(|(prefix, _)| begins_one(prefix)).for_each(|(_, sleepers)| rouse(sleepers));
        } else {
            let prefixes = keys.iter().flat_map(|key| (0..=key.len()).filter_map(|end| key.get(..end)));
            prefixes.filter_map(|prefix| self.by_prefix.get(prefix)).for_each(rouse);
        }
    }

    fn wake_all(&self) {
        self.by_topic.values().chain(self.by_prefix.values()).chain(self.by_row.values()).for_each(rouse);
    }
}

fn rouse(sleepers: &Sleepers) {
    sleepers.values().for_each(|notify| notify.notify_one());
}

impl Waiter {
    /// Resolves if there was a change since the last call, or since this waiter was created.
    pub async fn changed(&self) {
        self.notify.notified().await;
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let mut waiting = self.waits.lock();
        self.topics.iter().for_each(|topic| waiting.leave(self.number, topic));
    }
}

/// The record before and after the change.
fn either<T>(row: &Row<T>) -> impl Iterator<Item = &T> {
    row.before.iter().chain(&row.after)
}

/// The node that has to be told of this change, if any.
fn ordered_node(row: &Row<Arc<Allocation>>) -> Option<NodeId> {
    match (&row.before, &row.after) {
        (Some(before), Some(after)) if before.is_live() == after.is_live() && before.has_same_orders(after) => None,
        _ => either(row).next().map(|alloc| alloc.node_id),
    }
}

fn names(row: &Row<Arc<Vec<Instance>>>) -> impl Iterator<Item = &str> {
    either(row).flat_map(|instances| instances.iter()).map(|instance| instance.service.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;
    use futures::FutureExt;
    use model::{CatalogImage, ClientStatus, DesiredStatus, Index, Job, KvEntry, TaskGroup};

    fn with_key(index: u64, key: &str) -> Catalog {
        let (created_at_index, modified_at_index) = (Index(index), Index(index));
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
    fn a_change_wakes_those_whom_it_concerns() {
        let waits = Arc::<Waits>::default();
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
        let waiters = topics.map(|topic| waits.join(vec![topic]));
        let (older, newer) = (Catalog::default(), with_key(3, "app/limit"));
        let batch = Batch { index: 3, changes: newer.changes_since(&older) };
        waits.wake(&older, &newer, Some(&batch));
        let woken: Vec<bool> = waiters.iter().map(|waiter| waiter.changed().now_or_never().is_some()).collect();
        assert_eq!(woken, [true, true, true, true, false, false, false, false]);
        waits.wake_all();
        assert!(waiters.iter().all(|waiter| waiter.changed().now_or_never().is_some()));
        drop(waiters);
        let waiting = waits.lock();
        assert!(waiting.by_topic.is_empty() && waiting.by_prefix.is_empty() && waiting.by_row.is_empty());
    }

    #[test]
    fn a_node_is_told_of_orders_and_ends_but_not_of_its_other_reports() {
        let (job, node) = (Job { groups: vec![TaskGroup::named("g")], ..Job::named("web") }, fixtures::node(1));
        let runs = Arc::new(fixtures::alloc(1, &Arc::new(job), &node));
        let is_told = |before: Option<&Arc<Allocation>>, after: Option<Allocation>| {
            ordered_node(&Row { before: before.cloned(), after: after.map(Arc::new) }) == Some(node.id)
        };
        let same = || Allocation::clone(&runs);
        assert!(is_told(None, Some(same())) && is_told(Some(&runs), None));
        assert!(is_told(Some(&runs), Some(Allocation { desired: DesiredStatus::Stop, ..same() })));
        assert!(is_told(Some(&runs), Some(Allocation { client: ClientStatus::Lost, ..same() })));
        assert!(!is_told(Some(&runs), Some(Allocation { client: ClientStatus::Pending, ..same() })));
    }

    #[test]
    fn keys_wake_whoever_waits_for_their_beginnings_however_many_wait() {
        let woken = |others: usize| {
            let waits = Arc::<Waits>::default();
            let waiting = |prefix: &str| waits.join(vec![Topic::Keys(prefix.to_owned())]);
            let _others: Vec<Waiter> = (0..others).map(|number| waiting(&format!("z{number}"))).collect();
            let waiters = ["", "app/", "app/é", "app/b", "b", "bc"].map(waiting);
            waits.lock().wake_keys(vec!["b", "app/éa"]);
            waiters.map(|waiter| waiter.changed().now_or_never().is_some())
        };
        assert_eq!(woken(0), [true, true, true, false, true, false]);
        assert_eq!(woken(100), woken(0));
    }
}
