//! Which types of jobs a server plans: Nomad's `enabled_schedulers`.

use model::JobKind;

const NAMES: [(JobKind, &str); 4] = [
    (JobKind::Service, "service"),
    (JobKind::Batch, "batch"),
    (JobKind::System, "system"),
    (JobKind::Sysbatch, "sysbatch"),
];
/// Nomad's name for garbage collection, which the leader always performs.
const CORE: &str = "_core";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobKinds([bool; NAMES.len()]);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid scheduler `{0}`: expected service, batch, system, sysbatch or _core")]
pub struct UnknownScheduler(String);

impl JobKinds {
    pub const ALL: Self = Self([true; NAMES.len()]);

    pub fn parse<'a>(names: impl IntoIterator<Item = &'a str>) -> Result<Self, UnknownScheduler> {
        let mut kinds = Self([false; NAMES.len()]);
        for name in names.into_iter().filter(|name| *name != CORE) {
            let known = NAMES.iter().position(|(_, known)| *known == name);
            kinds.0[known.ok_or_else(|| UnknownScheduler(name.to_owned()))?] = true;
        }
        Ok(kinds)
    }

    pub fn names(self) -> Vec<&'static str> {
        NAMES.iter().filter(|(kind, _)| self.contains(*kind)).map(|(_, name)| *name).chain([CORE]).collect()
    }

    pub(super) fn contains(self, kind: JobKind) -> bool {
        NAMES.iter().zip(self.0).any(|((known, _), is_enabled)| is_enabled && *known == kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_unknown_ones_are_refused() {
        let kinds = JobKinds::parse(["sysbatch", "batch"]).unwrap();
        assert_eq!(kinds.names(), ["batch", "sysbatch", "_core"]);
        assert!(kinds.contains(JobKind::Batch) && !kinds.contains(JobKind::Service));
        assert_eq!(JobKinds::parse(JobKinds::ALL.names()), Ok(JobKinds::ALL));
        assert!(JobKinds::parse(["batch", "cron"]).is_err());
    }
}
