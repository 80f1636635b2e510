//! Adds a node's report to the series, folding what has no room or names nothing that exists.

use super::Store;
use super::codec::Sample;
use super::index::{Priority, SeriesId};
use crate::key::SeriesKey;
use crate::report::{FlowKey, OTHER, Report};
use crate::stats::{Stats, Usage};
use crate::step::Step;
use model::{AllocId, JobId, NodeId, namespace};
use std::collections::BTreeMap;

/// Samples are encoded early once so many wait, because they take ten times as much memory until then.
const PENDING_MAX: usize = 20_000;

/// What the store needs to know of the catalog.
pub trait Directory {
    fn has_namespace(&self, name: &str) -> bool;

    /// `None` for an unknown allocation, and for the id of an instance that has none.
    fn placement(&self, alloc: AllocId) -> Option<Placement>;

    /// Whether the service has an instance with this id.
    fn has_instance(&self, service: &str, id: AllocId) -> bool;
}

#[derive(Clone, Debug)]
pub struct Placement {
    pub job: JobId,
    pub node: NodeId,
    pub is_canary: bool,
}

/// One report on its way into the store.
struct Ingestion<'a, D> {
    store: &'a mut Store,
    directory: &'a D,
    node: NodeId,
    step: Step,
}

impl Store {
    /// Adds a report to the step that [`crate::Pacer`] chose. Queries see it after the next [`Store::flush`].
    pub fn ingest(&mut self, node: NodeId, step: Step, report: &Report, directory: &impl Directory) {
        self.pending.entry(step).or_default().reports += 1;
        let mut ingestion = Ingestion { store: self, directory, node, step };
        ingestion.add_flows(report);
        if let Some(usage) = report.node_usage {
            ingestion.add_usage(&SeriesKey::Node(node), Priority::Always, usage);
        }
        for (alloc, usage) in &report.alloc_usage {
            if let Some(Placement { job, .. }) = directory.placement(*alloc).filter(|found| found.node == node) {
                ingestion.add_usage(&SeriesKey::Alloc { alloc: *alloc, job }, Priority::Normal, *usage);
            }
        }
        if self.pending.values().map(|pending| pending.samples.len()).sum::<usize>() >= PENDING_MAX {
            self.encode_pending();
        }
    }
}

impl<D: Directory> Ingestion<'_, D> {
    fn add_flows(&mut self, report: &Report) {
        let mut by_namespace: BTreeMap<&str, Stats> = BTreeMap::new();
        for (flow, stats) in report.flows() {
            let name = namespace::split(&flow.service).0;
            let name = if by_namespace.contains_key(name) || self.directory.has_namespace(name) {
                let is_whole = self.add_path(flow, stats) & self.add_instance(flow, stats);
                self.store.folded += u64::from(!is_whole);
                name
            } else {
                self.add_to_other(flow, namespace::DEFAULT, stats);
                self.store.folded += 1;
                namespace::DEFAULT
            };
            by_namespace.entry(name).or_default().add(stats);
        }
        for (name, stats) in by_namespace {
            self.add(&SeriesKey::Namespace(name.into()), Priority::Always, &stats);
            self.add(&SeriesKey::Node(self.node), Priority::Always, &stats);
        }
    }

    /// Returns whether the path has kept its labels.
    fn add_path(&mut self, flow: &FlowKey, stats: &Stats) -> bool {
        if self.add(&flow.into(), Priority::Normal, stats) {
            return true;
        }
        if !self.add(&(&flow.folded()).into(), Priority::High, stats) {
            self.add_to_other(flow, namespace::split(&flow.service).0, stats);
        }
        false
    }

    fn add_to_other(&mut self, flow: &FlowKey, namespace: &str, stats: &Stats) {
        let other = FlowKey { service: namespace::key(namespace, OTHER).into(), ..flow.folded() };
        self.add(&(&other).into(), Priority::Always, stats);
    }

    /// Returns whether the instance has kept its labels.
    fn add_instance(&mut self, flow: &FlowKey, stats: &Stats) -> bool {
        if stats.counters.has_only_refusals() {
            return true;
        }
        let key = |alloc, job| SeriesKey::Instance { service: flow.service.clone(), alloc, job };
        let Some(alloc) = flow.instance else { return self.add(&key(None, None), Priority::Normal, stats) };
        // An allocation that has just stopped is no instance any more, but its last calls are still to be reported.
        match self.directory.placement(alloc) {
            Some(Placement { job, is_canary, .. }) if job.namespace() == namespace::split(&flow.service).0 => {
                let priority = if is_canary { Priority::High } else { Priority::Normal };
                let is_whole = self.add(&key(Some(alloc), Some(job.clone())), priority, stats);
                if !is_whole {
                    self.add(&key(None, Some(job)), Priority::High, stats);
                }
                is_whole
            }
            _ => {
                self.directory.has_instance(&flow.service, alloc)
                    && self.add(&key(Some(alloc), None), Priority::Normal, stats)
            }
        }
    }

    /// Returns whether there was room for the series.
    fn add(&mut self, key: &SeriesKey, priority: Priority, stats: &Stats) -> bool {
        self.sample(key, priority).map(|sample| sample.stats.add(stats)).is_some()
    }

    fn add_usage(&mut self, key: &SeriesKey, priority: Priority, usage: Usage) {
        match self.sample(key, priority) {
            Some(sample) => sample.usage = usage,
            None => self.store.folded += 1,
        }
    }

    fn sample(&mut self, key: &SeriesKey, priority: Priority) -> Option<&mut Sample> {
        let id: SeriesId = self.store.index.admit(key, self.step, self.node, priority)?;
        Some(self.store.pending.entry(self.step).or_default().samples.entry(id).or_default())
    }
}
