//! `server { snapshots {} }`: where and how often the leader saves snapshots.

use super::aws::is_bucket_name;
use super::bounded::duration_at_least;
use document::Reader;
use document::Section;
use std::path::PathBuf;
use std::time::Duration;

const INTERVAL_DEFAULT: Duration = Duration::from_secs(3600);
const RETAIN_DEFAULT: usize = 48;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshots {
    pub destination: SnapshotDestination,
    pub interval: Duration,
    /// How many snapshots are kept.
    pub retain: usize,
}

/// Also that of volumes' backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotDestination {
    Directory(PathBuf),
    /// The prefix is empty or ends with a slash.
    S3 {
        bucket: String,
        prefix: String,
    },
}

impl SnapshotDestination {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let Some(rest) = text.strip_prefix("s3://") else {
            return text.starts_with('/').then(|| Self::Directory(text.into()));
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let prefix = prefix.split('/').filter(|part| !part.is_empty()).flat_map(|part| [part, "/"]).collect();
        is_bucket_name(bucket).then(|| Self::S3 { bucket: bucket.to_owned(), prefix })
    }
}

impl std::fmt::Display for SnapshotDestination {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(f),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

pub(crate) fn snapshots(server: &mut Section, reader: &mut Reader<'_>) -> Option<Snapshots> {
    let mut section = reader.section(server, "snapshots")?;
    let hint = Some("for example \"s3://bucket/prefix\" or \"/srv/snapshots\"".to_owned());
    if !section.has("destination") {
        reader.problem(section.at, "`snapshots` requires `destination`", hint.clone());
    }
    let what = "a bucket or an absolute path";
    let destination = reader.parsed(&mut section, "destination", what, hint, SnapshotDestination::parse);
    let interval = duration_at_least(reader, &mut section, "interval", 1);
    let retain = reader.number(&mut section, "retain", 1, 10_000);
    reader.finish(section, &[]);
    Some(Snapshots {
        destination: destination?,
        interval: interval.unwrap_or(INTERVAL_DEFAULT),
        retain: retain.unwrap_or(RETAIN_DEFAULT),
    })
}

#[cfg(test)]
mod tests {
    use super::SnapshotDestination as Destination;

    #[test]
    fn a_destination_is_a_bucket_or_an_absolute_path() {
        let s3 = |prefix: &str| Some(Destination::S3 { bucket: "b.1".to_owned(), prefix: prefix.to_owned() });
        assert_eq!(Destination::parse("s3://b.1"), s3(""));
        assert_eq!(Destination::parse("s3://b.1/x/y"), s3("x/y/"));
        assert_eq!(Destination::parse("s3://b.1/x/"), s3("x/"));
        assert_eq!(Destination::parse("/srv"), Some(Destination::Directory("/srv".into())));
        for invalid in ["srv", "s3://", "s3://a@b.c/x", "gs://bucket"] {
            assert_eq!(Destination::parse(invalid), None, "{invalid}");
        }
    }
}
