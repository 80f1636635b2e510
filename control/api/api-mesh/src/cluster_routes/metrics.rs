//! The traffic of one window, summed in the ways in which the routes show it.

use model::AllocId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use traffic::api::TrafficMetrics;
use traffic::{Caller, Family, PathKey, SeriesKey, Source, Total, View};

#[derive(Default)]
pub(super) struct Measured {
    services: BTreeMap<Arc<str>, ServiceTotals>,
}

#[derive(Default)]
struct ServiceTotals {
    all: Total,
    by_caller: BTreeMap<Caller, Total>,
    by_route: BTreeMap<Arc<str>, Total>,
    /// What the kernel or the mesh proxy has balanced.
    of_vip: Option<Total>,
    by_instance: BTreeMap<AllocId, Total>,
}

impl Measured {
    pub fn read(view: &View, window: Duration) -> Self {
        let mut measured = Self::default();
        let paths = view.group(Family::Paths, window, |key| match key {
            SeriesKey::Path(path) => Some(path.clone()),
            _ => None,
        });
        for (path, total) in paths {
            measured.add(path, &total);
        }
        for ((service, alloc_id), total) in view.by_instance(window) {
            measured.services.entry(service).or_default().by_instance.insert(alloc_id, total);
        }
        measured
    }

    pub fn add(&mut self, path: PathKey, total: &Total) {
        let totals = self.services.entry(path.service).or_default();
        totals.all.add(total);
        totals.by_caller.entry(path.caller).or_default().add(total);
        match path.route {
            Some(route) => totals.by_route.entry(route).or_default().add(total),
            None if path.source != Source::Ingress => totals.of_vip.get_or_insert_default().add(total),
            None => {}
        }
    }

    pub fn of_service(&self, service: &str) -> Option<TrafficMetrics> {
        self.services.get(service).map(|totals| totals.all.metrics())
    }

    pub fn of_instance(&self, service: &str, alloc_id: AllocId) -> Option<TrafficMetrics> {
        self.services.get(service)?.by_instance.get(&alloc_id).map(Total::metrics)
    }

    /// The traffic of these services through a route, or without one, through their virtual addresses.
    pub fn of_route(&self, services: &[String], route: Option<&str>) -> Option<TrafficMetrics> {
        let totals = services.iter().filter_map(|service| self.services.get(service.as_str()));
        let mut totals = totals.filter_map(|totals| route.map_or(totals.of_vip.as_ref(), |it| totals.by_route.get(it)));
        let mut sum = totals.next()?.clone();
        for total in totals {
            sum.add(total);
        }
        Some(sum.metrics())
    }

    pub fn callers_of(&self, service: &str) -> impl Iterator<Item = (&Caller, &Total)> {
        self.services.get(service).into_iter().flat_map(|totals| &totals.by_caller)
    }

    /// Each service with each of its callers.
    pub fn edges(&self) -> impl Iterator<Item = (&str, &Caller, &Total)> {
        let services = self.services.iter();
        services.flat_map(|(key, totals)| totals.by_caller.iter().map(|(caller, total)| (&**key, caller, total)))
    }
}
