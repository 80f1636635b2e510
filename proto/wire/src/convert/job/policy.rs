//! Conversions of restart, reschedule, disconnect and update policies.

use crate::convert::{enum_pairs, message};
use crate::pb;
use model::{
    AnalysisPolicy, DelayFunction, DisconnectPolicy, HealthCheck, MigratePolicy, Reconcile, ReschedulePolicy,
    RestartMode, RestartPolicy, UpdateOrder, UpdatePolicy,
};

message! { RestartPolicy = pb::RestartPolicy { attempts, interval, delay, mode } }

message! { ReschedulePolicy = pb::ReschedulePolicy { attempts, interval, delay, delay_function, max_delay, unlimited } }

message! { DisconnectPolicy = pb::DisconnectPolicy { lost_after, stop_on_client_after, replace, reconcile } }

message! {
    UpdatePolicy = pb::UpdatePolicy {
        max_parallel, health_check, min_healthy_time, healthy_deadline, progress_deadline, canary, auto_revert,
        auto_promote, stagger, order, resize, limit_explicit, analysis,
    }
}

message! {
    AnalysisPolicy = pb::AnalysisPolicy {
        window, min_requests, max_error_rate_increase, max_latency_increase, latency_percentile, latency_margin,
    }
}

message! { MigratePolicy = pb::MigratePolicy { max_parallel, health_check, min_healthy_time, healthy_deadline } }

enum_pairs!(DelayFunction, pb::DelayFunction, Constant, Exponential, Fibonacci);
enum_pairs!(Reconcile, pb::Reconcile, BestScore, KeepOriginal, KeepReplacement, LongestRunning);
enum_pairs!(HealthCheck, pb::HealthCheck, Checks, TaskStates, Manual);
enum_pairs!(UpdateOrder, pb::UpdateOrder, StopFirst, StartFirst);
enum_pairs!(RestartMode, pb::RestartMode, Fail, Delay);
