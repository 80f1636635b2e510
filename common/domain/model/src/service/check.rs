//! Health checks of services, and their results.

use crate::service::AddressMode;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    Passing,
    Warning,
    Critical,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    /// Unique within its group's services of one name.
    pub name: String,
    pub kind: CheckKind,
    /// At least one second.
    pub interval: Duration,
    /// At least one second.
    pub timeout: Duration,
    /// `None`: the service's own port.
    pub port_label: Option<String>,
    /// The status before the first result. `None`: critical.
    pub initial: Option<Health>,
    /// Consecutive successes after which the check passes; 0 and 1 are the same.
    pub successes_before_passing: u32,
    /// Consecutive failures after which the check is critical; 0 and 1 are the same.
    pub failures_before_critical: u32,
    /// Consecutive failures after which a passing check warns on its way to critical. 0: it never warns.
    pub failures_before_warning: u32,
    pub address_mode: AddressMode,
    /// The service mesh forwards the check to its port at 127.0.0.1 in the allocation.
    pub expose: bool,
    pub on_update: OnUpdate,
    /// Restart the task if the check keeps failing.
    pub restart: Option<CheckRestart>,
    /// For checks of a group's service: the task in which scripts run and which restarts affect.
    pub task: Option<String>,
}

/// Which results of a check a deployment accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum OnUpdate {
    #[default]
    RequireHealthy,
    /// Warnings are accepted.
    IgnoreWarnings,
    /// Every result is accepted.
    Ignore,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckRestart {
    /// Consecutive failures that cause a restart, at least 1.
    pub limit: u32,
    /// Failures this soon after the task's start do not count.
    pub grace: Duration,
    pub ignore_warnings: bool,
}

/// The settings in a `check_restart` block; the others are inherited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct CheckRestartOverrides {
    /// 0: not set.
    pub limit: u32,
    pub grace: Option<Duration>,
    pub ignore_warnings: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckKind {
    /// Status 2xx passes, 429 warns; anything else, or no answer, is critical.
    Http {
        method: String,
        path: String,
        headers: BTreeMap<String, Vec<String>>,
        body: String,
        /// `Some`: use HTTPS.
        tls: Option<CheckTls>,
    },
    Tcp,
    /// The gRPC health checking protocol, version 1.
    Grpc {
        /// The service to ask about. Empty: the server as a whole.
        service: String,
        tls: Option<CheckTls>,
    },
    /// Runs a program inside the task. Exit code 0 passes, 1 warns, any other is critical.
    Script {
        command: String,
        args: Vec<String>,
    },
    /// The task reports its status itself, at least once per interval.
    Ttl,
}

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct CheckTls {
    /// Empty: the address is used.
    pub server_name: String,
    pub skip_verify: bool,
}

impl Health {
    pub fn as_str(self) -> &'static str {
        match self {
            Health::Passing => "passing",
            Health::Warning => "warning",
            Health::Critical => "critical",
        }
    }
}

impl CheckRestartOverrides {
    /// Applies a check's settings over those of its service. `None` if neither sets a limit.
    pub fn apply_to(self, service: Self) -> Option<CheckRestart> {
        let limit = if self.limit > 0 { self.limit } else { service.limit };
        let restart = CheckRestart {
            limit,
            grace: self.grace.or(service.grace).unwrap_or(Duration::from_secs(1)),
            ignore_warnings: self.ignore_warnings || service.ignore_warnings,
        };
        (limit > 0).then_some(restart)
    }
}

impl CheckKind {
    /// All texts that may contain `${…}` references. Scripts are left out: the agent resolves those with the
    /// task's full environment.
    pub fn texts_mut(&mut self) -> Vec<&mut String> {
        match self {
            Self::Http { method, path, headers, body, tls } => {
                [method, path, body].into_iter().chain(headers.values_mut().flatten()).chain(server_name(tls)).collect()
            }
            Self::Grpc { service, tls } => [service].into_iter().chain(server_name(tls)).collect(),
            Self::Tcp | Self::Script { .. } | Self::Ttl => Vec::new(),
        }
    }

    pub(crate) const HEALTHCHECK: &str = "HEALTHCHECK";

    /// Whether this asks for a container's health as Docker does.
    pub fn is_healthcheck(&self) -> bool {
        matches!(self, Self::Script { command, .. } if command == Self::HEALTHCHECK)
    }

    /// A plain HTTP check that sends GET for this path.
    pub fn http(path: &str) -> Self {
        CheckKind::Http {
            method: "GET".to_owned(),
            path: path.to_owned(),
            headers: BTreeMap::new(),
            body: String::new(),
            tls: None,
        }
    }
}

fn server_name(tls: &mut Option<CheckTls>) -> Option<&mut String> {
    tls.as_mut().map(|tls| &mut tls.server_name)
}

impl OnUpdate {
    pub const ALL: [OnUpdate; 3] = [OnUpdate::RequireHealthy, OnUpdate::IgnoreWarnings, OnUpdate::Ignore];

    pub fn as_str(self) -> &'static str {
        match self {
            OnUpdate::RequireHealthy => "require_healthy",
            OnUpdate::IgnoreWarnings => "ignore_warnings",
            OnUpdate::Ignore => "ignore",
        }
    }
}

impl Check {
    /// A check with default values for its less common settings.
    pub fn named(name: &str, kind: CheckKind, interval: Duration, timeout: Duration) -> Self {
        Self {
            name: name.to_owned(),
            kind,
            interval,
            timeout,
            port_label: None,
            initial: None,
            successes_before_passing: 0,
            failures_before_critical: 0,
            failures_before_warning: 0,
            address_mode: AddressMode::Auto,
            expose: false,
            on_update: OnUpdate::RequireHealthy,
            restart: None,
            task: None,
        }
    }

    /// The key of the check's result in an allocation's `checks`: `<service>/<check name>`.
    pub fn id(&self, service: &str) -> String {
        format!("{service}/{}", self.name)
    }
}
