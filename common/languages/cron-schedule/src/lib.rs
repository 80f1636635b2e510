//! Schedules of periodic jobs and of backups: cron expressions in a time zone.
//!
//! When clocks go forward an hour is skipped, and launches within it happen at the end of the gap.
//! When clocks go back an hour is repeated, and launches at a fixed time within it happen once. If
//! launches were missed because there was no leader, only the newest one is made up for. A job
//! never runs for times before its registration.

use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp as Instant, ZonedDateTime};
use model::{BackupPolicy, Job, Periodic, Timestamp};
use std::collections::BTreeSet;

/// Maximum number of missed launches examined to find the newest. A job that missed more catches up
/// with a later one.
const MISSED_MAX: usize = 100_000;
/// Limits for a job that is submitted. Stored jobs may exceed them.
const CRONS_MAX: usize = 100;
const CRON_BYTES_MAX: usize = 1024;
/// The last year with launches, as in Nomad. It ends the search for a time that never comes, such as 30 February.
const YEAR_MAX: u16 = 2099;
/// croner's flag for a value that a field matches.
const MATCHES: u8 = 1;

/// Why a job's `periodic` block is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    #[error("periodic.crons: at least one cron expression is required")]
    Empty,
    #[error("periodic.crons: {0} expressions exceed the limit of {CRONS_MAX}; combine them with lists and ranges")]
    TooMany(usize),
    #[error("periodic.crons: an expression exceeds the limit of {CRON_BYTES_MAX} bytes; use ranges")]
    TooLong,
    #[error("periodic.crons: \"{cron}\" is not a valid cron expression ({reason}); expected e.g. \"*/15 * * * *\"")]
    Cron { cron: String, reason: String },
    #[error("periodic.time_zone: \"{0}\" is not a known time zone; expected e.g. \"Europe/Berlin\" or \"UTC\"")]
    TimeZone(String),
}

/// Why a volume's `backup` block has no valid schedule.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupScheduleError {
    #[error("backup.schedule: \"{0}\" is not a cron expression that ever matches; expected e.g. \"0 3 * * *\"")]
    Cron(String),
    #[error("backup.time_zone: \"{0}\" is not a known time zone; expected e.g. \"Europe/Berlin\" or \"UTC\"")]
    TimeZone(String),
}

pub struct CronSchedule {
    crons: Vec<Cron>,
    zone: TimeZone,
}

impl CronSchedule {
    /// Checks the schedule of a job that is submitted.
    pub fn validate(periodic: &Periodic) -> Result<(), ScheduleError> {
        let count = periodic.crons.len();
        if count > CRONS_MAX {
            return Err(ScheduleError::TooMany(count));
        }
        if periodic.crons.iter().any(|cron| cron.len() > CRON_BYTES_MAX) {
            return Err(ScheduleError::TooLong);
        }
        Self::parse(periodic).map(drop)
    }

    /// Parses the schedule.
    pub fn parse(periodic: &Periodic) -> Result<Self, ScheduleError> {
        let zone = TimeZoneDatabase::bundled()
            .get(&periodic.time_zone)
            .map_err(|_| ScheduleError::TimeZone(periodic.time_zone.clone()))?;
        if periodic.crons.is_empty() {
            return Err(ScheduleError::Empty);
        }
        let distinct: BTreeSet<&str> = periodic.crons.iter().map(String::as_str).collect();
        let crons: Result<Vec<Cron>, ScheduleError> = distinct.into_iter().map(parse_cron).collect();
        Ok(Self { crons: crons?, zone })
    }

    /// `None` if backups are made only on request.
    pub fn of_backups(policy: &BackupPolicy) -> Result<Option<Self>, BackupScheduleError> {
        let zone = TimeZoneDatabase::bundled().get(&policy.time_zone);
        let zone = zone.map_err(|_| BackupScheduleError::TimeZone(policy.time_zone.clone()))?;
        if policy.schedule.is_empty() {
            return Ok(None);
        }
        if let Ok(cron) = parse_cron(&policy.schedule) {
            let schedule = Self { crons: vec![cron], zone };
            if schedule.next(Timestamp::from_secs(1)).is_some() {
                return Ok(Some(schedule));
            }
        }
        Err(BackupScheduleError::Cron(policy.schedule.clone()))
    }

    /// The first launch time after `after`; `None` if there is none.
    pub fn next(&self, after: Timestamp) -> Option<Timestamp> {
        self.crons.iter().filter_map(|cron| self.next_of(cron, after)).min()
    }

    /// The newest launch time after `after` and up to `now`.
    pub fn due(&self, after: Timestamp, now: Timestamp) -> Option<Timestamp> {
        // Each expression is followed on its own, so that a rare one is not searched again for each time of a frequent
        // one.
        self.crons.iter().filter_map(|cron| self.due_of(cron, after, now)).max()
    }

    fn due_of(&self, cron: &Cron, after: Timestamp, now: Timestamp) -> Option<Timestamp> {
        let mut newest = None;
        for _ in 0..MISSED_MAX.div_ceil(self.crons.len()) {
            let previous = newest.unwrap_or(after);
            match self.next_of(cron, previous) {
                Some(next) if previous < next && next <= now => newest = Some(next),
                _ => break,
            }
        }
        newest
    }

    fn next_of(&self, cron: &Cron, after: Timestamp) -> Option<Timestamp> {
        cron.find_next_occurrence(&self.zoned(after)?, false).ok().map(|time| to_timestamp(&time))
    }

    fn zoned(&self, time: Timestamp) -> Option<ZonedDateTime> {
        let nanos = i128::from(time.0);
        Instant::from_nanosecond(nanos).ok().map(|instant| instant.to_zoned_datetime(self.zone.clone()))
    }
}

/// The first launch time of a job that is registered now.
pub fn next_launch(job: &Job, now: Timestamp) -> Option<Timestamp> {
    let periodic = job.schedule().filter(|periodic| periodic.enabled && !job.stopped)?;
    CronSchedule::parse(periodic).ok()?.next(now)
}

/// The time from which a job's schedule counts. A last launch in the future was recorded while a
/// clock was ahead, and is ignored.
pub fn counts_from(job: &Job, launched_for: Timestamp, now: Timestamp) -> Timestamp {
    launched_for.unless_future(now).max(job.submitted_at)
}

fn parse_cron(text: &str) -> Result<Cron, ScheduleError> {
    let parser = CronParser::builder().seconds(Seconds::Optional).year(Year::Optional).build();
    let fields = text.split_whitespace().count();
    let parsed = match (fields, text.starts_with('@')) {
        // Like Nomad, read six fields as five and a year, and seven as starting with seconds.
        (6, false) => parser.parse(&format!("0 {text}")),
        _ => parser.parse(text),
    };
    let invalid =
        |error: croner::errors::CronError| ScheduleError::Cron { cron: text.to_owned(), reason: error.to_string() };
    let mut cron = parsed.map_err(invalid)?;
    for year in YEAR_MAX + 1..=croner::YEAR_UPPER_LIMIT as u16 {
        cron.pattern.years.unset_bit(year, MATCHES).map_err(invalid)?;
    }
    Ok(cron)
}

fn to_timestamp(time: &ZonedDateTime) -> Timestamp {
    Timestamp(u64::try_from(time.timestamp().as_nanosecond()).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(crons: &[&str], zone: &str) -> Result<CronSchedule, ScheduleError> {
        CronSchedule::parse(&Periodic {
            enabled: true,
            crons: crons.iter().map(|cron| (*cron).to_owned()).collect(),
            prohibit_overlap: false,
            time_zone: zone.to_owned(),
        })
    }

    fn at(text: &str) -> Timestamp {
        to_timestamp(&text.parse().unwrap())
    }

    #[track_caller]
    fn check(crons: &[&str], zone: &str, after: &str, expected: &[&str]) {
        let calendar = schedule(crons, zone).unwrap();
        let times = std::iter::successors(calendar.next(at(after)), |time| calendar.next(*time));
        let expected: Vec<Timestamp> = expected.iter().map(|text| at(text)).collect();
        assert_eq!(times.take(expected.len()).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn times_are_of_the_jobs_zone_and_of_any_of_its_expressions() {
        check(
            &["*/15 * * * *"],
            "UTC",
            "2026-11-23T10:07:00Z[UTC]",
            &["2026-11-23T10:15:00Z[UTC]", "2026-11-23T10:30:00Z[UTC]"],
        );
        check(
            &["0 9 * * MON-FRI", "30 9 * * *"],
            "Europe/Berlin",
            "2026-11-27T09:00:00+01:00[Europe/Berlin]",
            &[
                "2026-11-27T09:30:00+01:00[Europe/Berlin]",
                "2026-11-28T09:30:00+01:00[Europe/Berlin]",
                "2026-11-29T09:30:00+01:00[Europe/Berlin]",
                "2026-11-30T09:00:00+01:00[Europe/Berlin]",
            ],
        );
        check(&["@daily"], "America/New_York", "2026-11-23T10:00:00Z[UTC]", &["2026-11-24T05:00:00Z[UTC]"]);
        check(&["0 0 1 1 * 2030"], "UTC", "2026-11-23T10:00:00Z[UTC]", &["2030-01-01T00:00:00Z[UTC]"]);
    }

    #[test]
    fn only_an_enabled_schedule_has_a_next_launch() {
        let crons = vec!["@daily".to_owned()];
        let periodic = Periodic { enabled: true, crons, prohibit_overlap: false, time_zone: "UTC".to_owned() };
        let job = |periodic| Job { periodic: Some(periodic), ..Job::named("a") };
        let now = at("2026-03-01T12:00:00Z[UTC]");
        assert_eq!(next_launch(&job(periodic.clone()), now), Some(at("2026-03-02T00:00:00Z[UTC]")));
        assert_eq!(next_launch(&job(Periodic { enabled: false, ..periodic.clone() }), now), None);
        assert_eq!(next_launch(&Job { stopped: true, ..job(periodic) }, now), None);
    }

    #[test]
    fn a_clock_that_is_set_forward_or_back_makes_it_run_once() {
        // In Berlin, 02:30 does not exist on 2027-03-28 and occurs twice on 2026-10-25.
        let calendar = schedule(&["30 2 * * *"], "Europe/Berlin").unwrap();
        let days = |from: &str, to: &str| {
            let times = std::iter::successors(calendar.next(at(from)), |time| calendar.next(*time));
            times.take_while(|time| *time <= at(to)).count()
        };
        assert_eq!(days("2027-03-27T12:00:00Z[UTC]", "2027-03-29T12:00:00Z[UTC]"), 2);
        assert_eq!(days("2026-10-24T12:00:00Z[UTC]", "2026-10-26T12:00:00Z[UTC]"), 2);
    }

    #[test]
    fn only_the_newest_missed_launch_is_due() {
        let calendar = schedule(&["0 * * * *"], "UTC").unwrap();
        let due = |after, now| calendar.due(at(after), at(now));
        assert_eq!(due("2026-11-23T10:00:00Z[UTC]", "2026-11-23T10:59:59Z[UTC]"), None);
        assert_eq!(
            due("2026-11-23T10:00:00Z[UTC]", "2026-11-23T14:20:00Z[UTC]"),
            Some(at("2026-11-23T14:00:00Z[UTC]"))
        );
    }

    #[test]
    fn parse_errors_name_the_field() {
        let fault = |crons: &[&str], zone: &str| schedule(crons, zone).err().unwrap().to_string();
        assert!(fault(&["* * *"], "UTC").starts_with("periodic.crons: \"* * *\""));
        assert!(fault(&["61 * * * *"], "UTC").contains("periodic.crons"));
        assert!(fault(&[], "UTC").contains("at least one"));
        assert!(fault(&["* * * * *"], "Mars/Base").starts_with("periodic.time_zone: \"Mars/Base\""));
    }

    #[test]
    fn the_search_for_a_launch_ends_with_the_last_year() {
        let next = |cron, after| schedule(&[cron], "UTC").unwrap().next(at(after));
        assert_eq!(next("0 0 30 2 *", "2026-11-23T10:00:00Z[UTC]"), None);
        assert_eq!(next("@yearly", "2098-06-01T00:00:00Z[UTC]"), Some(at("2099-01-01T00:00:00Z[UTC]")));
        assert_eq!(next("@yearly", "2099-06-01T00:00:00Z[UTC]"), None);
    }

    #[test]
    fn limits_apply_to_submitted_jobs_and_not_to_stored_ones() {
        let periodic = |crons| Periodic { enabled: true, crons, prohibit_overlap: false, time_zone: "UTC".to_owned() };
        let mut crons = vec!["0 0 30 2 *".to_owned(); 5000];
        crons.push("0 * * * *".to_owned());
        assert_eq!(CronSchedule::validate(&periodic(crons[..CRONS_MAX].to_vec())), Ok(()));
        let stored = periodic(crons);
        assert!(CronSchedule::validate(&stored).unwrap_err().to_string().contains("limit of 100"));
        let due =
            CronSchedule::parse(&stored).unwrap().due(at("2026-11-01T10:00:00Z[UTC]"), at("2026-11-23T14:20:00Z[UTC]"));
        assert_eq!(due, Some(at("2026-11-23T14:00:00Z[UTC]")));
        let long = periodic(vec![format!("{}0 * * * *", "0,".repeat(CRON_BYTES_MAX))]);
        assert!(CronSchedule::validate(&long).unwrap_err().to_string().contains("limit of 1024 bytes"));
    }
}
