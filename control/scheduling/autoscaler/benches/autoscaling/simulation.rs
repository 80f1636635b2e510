//! Simulates a service second by second, under our decisions and under those of Kubernetes' horizontal pod autoscaler.
//!
//! The target is 200 requests a second, and an instance can serve 250. A second is overloaded if more requests arrive
//! than the ready instances can serve. Both see the same Poisson arrivals, a second late. The HPA is spared the delay of
//! a metrics pipeline, and each scenario is run with every offset of its 15 s period.

use autoscaler::{Bounds, Sample, Scaler};
use bench_report::{Report, Row, Series};
use model::{Autoscaling, ScalingMetric};
use std::collections::VecDeque;
use std::f64::consts::TAU;
use std::time::Duration;

const TARGET: f64 = 200.0;
const CAPACITY: f64 = 250.0;
const LOW: f64 = 380.0;
const HIGH: f64 = 10.0 * LOW;
const MAX: u32 = 100;
const HPA_PERIOD: u32 = 15;
const HPA_WINDOW: u32 = 300;
const HPA_TOLERANCE: f64 = 0.1;

struct Scenario {
    name: &'static str,
    seconds: u32,
    start_seconds: u32,
    /// The mean requests per second at a time.
    load: fn(f64) -> f64,
}

const SCENARIOS: [Scenario; 5] = [
    Scenario { name: "tenfold step", seconds: 2400, start_seconds: 10, load: step },
    Scenario { name: "tenfold ramp in 5 min", seconds: 2400, start_seconds: 10, load: ramp },
    Scenario { name: "daily wave", seconds: 86_400, start_seconds: 10, load: wave },
    Scenario { name: "fivefold bursts of 1 min", seconds: 7200, start_seconds: 10, load: bursts },
    Scenario { name: "tenfold step, 1 min to start", seconds: 2400, start_seconds: 60, load: step },
];

fn step(time: f64) -> f64 {
    if (300.0..1500.0).contains(&time) { HIGH } else { LOW }
}

fn ramp(time: f64) -> f64 {
    let height = ((time - 300.0) / 300.0).min((1800.0 - time) / 300.0);
    LOW + (HIGH - LOW) * height.clamp(0.0, 1.0)
}

fn wave(time: f64) -> f64 {
    LOW + (HIGH - LOW) * (1.0 - (TAU * time / 86_400.0).cos()) / 2.0
}

fn bursts(time: f64) -> f64 {
    if (300.0..360.0).contains(&(time % 600.0)) { 5.0 * LOW } else { LOW }
}

trait Policy {
    /// The count from now on. `arrivals` is the number of requests of the last second.
    fn decide(&mut self, time: u32, arrivals: f64, count: u32, ready: u32) -> u32;
}

struct Ours {
    scaler: Scaler,
    auto: Autoscaling,
}

impl Ours {
    fn new(count: u32) -> Self {
        let targets = [(ScalingMetric::RequestsPerSecond, TARGET as u32)].into();
        Self { scaler: Scaler::new(count, Duration::ZERO), auto: Autoscaling { targets, ..Autoscaling::default() } }
    }
}

impl Policy for Ours {
    fn decide(&mut self, time: u32, arrivals: f64, count: u32, ready: u32) -> u32 {
        let mut sample = Sample { count, ready, has_traffic: true, ..Sample::default() };
        sample.load[ScalingMetric::RequestsPerSecond as usize] = arrivals;
        let bounds = Bounds { min: 1, max: MAX, scheduled_min: 0, stops_when_idle: false };
        self.scaler.recommend(&self.auto, bounds, &sample, Duration::from_secs(time.into())).count
    }
}

/// The published algorithm with its defaults. Pods that are not ready count as idle, as they do when it scales up.
struct Hpa {
    offset: u32,
    arrivals: Vec<f64>,
    recommendations: VecDeque<(u32, u32)>,
}

impl Policy for Hpa {
    fn decide(&mut self, time: u32, arrivals: f64, count: u32, _ready: u32) -> u32 {
        self.arrivals.push(arrivals);
        if time % HPA_PERIOD != self.offset {
            return count;
        }
        let mean = self.arrivals.iter().sum::<f64>() / self.arrivals.len() as f64;
        self.arrivals.clear();
        let ratio = mean / (TARGET * f64::from(count));
        let desired = if (ratio - 1.0).abs() <= HPA_TOLERANCE { count } else { (mean / TARGET).ceil() as u32 };
        self.recommendations.push_back((time, desired));
        self.recommendations.retain(|(at, _)| time - at < HPA_WINDOW);
        let highest = self.recommendations.iter().map(|(_, desired)| *desired).max().unwrap_or(desired);
        let next = if desired > count { desired.min((2 * count).max(count + 4)) } else { highest.min(count) };
        next.clamp(1, MAX)
    }
}

/// Means over the runs of a scenario.
#[derive(Clone, Copy, Default)]
struct Outcome {
    overloaded_seconds: f64,
    instance_hours: f64,
}

fn simulate<P: Policy>(scenario: &Scenario, new_policy: impl Fn(u32, u32) -> P) -> Outcome {
    let mut outcome = Outcome::default();
    let runs = f64::from(HPA_PERIOD);
    for run in 0..HPA_PERIOD {
        let initial = (LOW / TARGET).ceil() as u32;
        let mut policy = new_policy(initial, run);
        // When each instance is ready.
        let mut instances = vec![0; initial as usize];
        let mut random = u64::from(run);
        let mut previous = LOW;
        for time in 0..scenario.seconds {
            let ready = |instances: &[u32]| instances.iter().filter(|at| **at <= time).count() as u32;
            let count = policy.decide(time, previous, instances.len() as u32, ready(&instances));
            instances.resize(count as usize, time + scenario.start_seconds);
            let mean = (scenario.load)(time.into());
            previous = mean + mean.sqrt() * normal(&mut random);
            if previous > f64::from(ready(&instances)) * CAPACITY {
                outcome.overloaded_seconds += 1.0 / runs;
            }
            outcome.instance_hours += f64::from(count) / 3600.0 / runs;
        }
    }
    outcome
}

/// A standard normal deviate, by SplitMix64 and the Box-Muller transform.
fn normal(state: &mut u64) -> f64 {
    let mut uniform = || {
        *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (((mixed ^ (mixed >> 31)) >> 11) as f64 + 0.5) / (1u64 << 53) as f64
    };
    (-2.0 * uniform().ln()).sqrt() * (TAU * uniform()).cos()
}

pub fn run(report: &mut Report) {
    for scenario in &SCENARIOS {
        let ours = simulate(scenario, |count, _| Ours::new(count));
        let hpa = simulate(scenario, |count, offset| Hpa {
            offset,
            arrivals: Vec::new(),
            recommendations: [(0, count)].into(),
        });
        let row = |what: &str, unit: &str, value: fn(Outcome) -> f64| {
            Row::cost(format!("{}: {what}", scenario.name), unit, Series::one("meshctl", value(ours)))
                .baseline(Series::one("HPA", value(hpa)))
        };
        report.add(
            row("time overloaded", "s", |outcome| outcome.overloaded_seconds).target(hpa.overloaded_seconds / 2.0),
        );
        report.add(row("instance time", "h", |outcome| outcome.instance_hours).target_ratio(1.1));
    }
}
