//! Names of scheduled snapshots, `meshctl-SEAL-20260102T030405Z-INDEX.snap`, and which of them have expired.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use model::Timestamp;
use std::fmt;

const TIME: &str = "%Y%m%dT%H%M%SZ";

/// Ordered by time, and not by index, which starts again in a restored cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotName {
    /// In whole seconds.
    pub saved_at: Timestamp,
    index: u64,
    /// The fingerprint of the seal key.
    seal: String,
}

impl SnapshotName {
    pub fn new(seal: &str, now: Timestamp, index: u64) -> Self {
        Self { saved_at: Timestamp::from_secs(now.since(Timestamp(0)).as_secs()), index, seal: seal.to_owned() }
    }

    /// How all names for this seal key begin.
    pub fn prefix(seal: &str) -> String {
        format!("meshctl-{seal}-")
    }

    /// `None` for any other file, and for a snapshot of another seal key.
    pub fn parse(seal: &str, text: &str) -> Option<Self> {
        let (time, index) = text.strip_prefix(&Self::prefix(seal))?.strip_suffix(".snap")?.split_once('-')?;
        let time = TimeZone::UTC.to_timestamp(DateTime::strptime(TIME, time).ok()?).ok()?;
        let name = Self::new(seal, Timestamp::from_secs(time.as_second().try_into().ok()?), index.parse().ok()?);
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = jiff::Timestamp::from_nanosecond(self.saved_at.0.into()).unwrap_or_default();
        write!(f, "{}{}-{}.snap", Self::prefix(&self.seal), time.strftime(TIME), self.index)
    }
}

/// The snapshots to delete, of a sorted list. The one just saved stays, also if the clock was set back.
pub(crate) fn expired<'a>(all: &'a [SnapshotName], saved: &SnapshotName, retain: usize) -> Vec<&'a SnapshotName> {
    all.iter().rev().filter(|name| *name != saved).skip(retain.saturating_sub(1)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> SnapshotName {
        SnapshotName::new("ab", Timestamp::from_secs(seconds), 7)
    }

    #[test]
    fn only_names_of_this_seal_key_are_read() {
        let text = "meshctl-ab-19700102T000001Z-7.snap";
        assert_eq!(at(86_401).to_string(), text);
        assert_eq!(SnapshotName::parse("ab", text), Some(at(86_401)));
        assert_eq!(SnapshotName::parse("cd", text), None);
        for other in [format!("{text}.partial"), text.replace("-7", "-07"), "state.snap".to_owned()] {
            assert_eq!(SnapshotName::parse("ab", &other), None, "{other}");
        }
    }

    #[test]
    fn the_oldest_expire_but_never_the_one_just_saved() {
        let all = [at(1), at(2), at(3), at(4)];
        assert_eq!(expired(&all, &at(4), 2), [&at(2), &at(1)]);
        assert_eq!(expired(&all, &at(1), 2), [&at(3), &at(2)]);
        assert!(expired(&all, &at(4), 4).is_empty());
    }
}
