//! Nomad's `/v1/agent/pprof/`: profiles of this process, in the format that `go tool pprof` reads.
//!
//! The kernel's statistics per thread are the only source, so each stack is just the name of a thread. Profiles that
//! describe the Go runtime have no counterpart.

use crate::HttpError;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::time::Duration;

/// A forwarded request times out after 30 seconds.
const SECONDS_MAX: u64 = 25;
const GO_PROFILES: [&str; 5] = ["heap", "allocs", "block", "mutex", "trace"];
/// Flags whose values may be secrets.
const SECRET_FLAGS: [&str; 3] = ["encrypt", "token", "hcl"];

/// Serves the profile with this name. `seconds` and `debug` are the query's parameters.
pub async fn profile(name: &str, seconds: Option<&str>, debug: Option<&str>) -> Result<Response, HttpError> {
    let (kind, values) = match name {
        "cmdline" => {
            let arguments = std::env::args_os().map(|argument| argument.to_string_lossy().into_owned());
            return Ok(redact(arguments).join("\0").into_response());
        }
        "profile" => (("cpu", "nanoseconds"), cpu_time(duration(seconds)?).await),
        "goroutine" | "threadcreate" => {
            (("threads", "count"), by_name(threads().into_values().map(|(name, _)| (name, 1))))
        }
        name if GO_PROFILES.contains(&name) => {
            return Err(HttpError::not_implemented(format!(
                "the profile `{name}` describes Go's runtime, which meshctl does not have; use `profile`, `goroutine` \
                 or `cmdline`, or `perf` on the machine"
            )));
        }
        name => return Err(HttpError::not_found(format!("Pprof profile not found profile: {name}"))),
    };
    if debug.is_some_and(|level| level != "0") && name != "profile" {
        return Ok(values.iter().map(|(name, count)| format!("{count} {name}\n")).collect::<String>().into_response());
    }
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    let compressed = gzip.write_all(&encode(kind, &values)).and_then(|()| gzip.finish());
    let compressed = compressed.map_err(|error| HttpError::internal(error.to_string()))?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], compressed).into_response())
}

fn duration(seconds: Option<&str>) -> Result<Duration, HttpError> {
    let valid = seconds.map_or(Some(1), |text| text.parse().ok()).filter(|seconds| *seconds <= SECONDS_MAX);
    let invalid = || HttpError::bad_request(format!("invalid seconds: expected an integer from 0 to {SECONDS_MAX}"));
    valid.map(|seconds| Duration::from_secs(seconds.max(1))).ok_or_else(invalid)
}

/// The CPU time that the threads use from now on, in nanoseconds.
async fn cpu_time(duration: Duration) -> BTreeMap<String, u64> {
    let before = threads();
    tokio::time::sleep(duration).await;
    let since = |id: &String, total: u64| total.saturating_sub(before.get(id).map_or(0, |(_, earlier)| *earlier));
    by_name(threads().into_iter().map(|(id, (name, total))| (name, since(&id, total))))
}

/// The name and CPU time of each thread, by id.
fn threads() -> BTreeMap<String, (String, u64)> {
    let describe = |entry: fs::DirEntry| {
        let read = |file: &str| fs::read_to_string(entry.path().join(file)).ok();
        let time = read("schedstat").and_then(|text| text.split(' ').next()?.parse().ok()).unwrap_or(0);
        Some((entry.file_name().into_string().ok()?, (read("comm")?.trim_end().to_owned(), time)))
    };
    fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(describe).collect_map()
}

fn by_name(values: impl Iterator<Item = (String, u64)>) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::new();
    values.for_each(|(name, value)| *sums.entry(name).or_default() += value);
    sums
}

fn redact(arguments: impl Iterator<Item = String>) -> Vec<String> {
    let mut follows_secret_flag = false;
    let redact_one = |argument: String| {
        if std::mem::take(&mut follows_secret_flag) {
            return "<redacted>".to_owned();
        }
        let (flag, value) = argument.split_once('=').map_or((&*argument, None), |(flag, value)| (flag, Some(value)));
        let is_secret = flag.starts_with('-') && SECRET_FLAGS.iter().any(|word| flag.contains(word));
        follows_secret_flag = is_secret && value.is_none();
        if is_secret && value.is_some() { format!("{flag}=<redacted>") } else { argument }
    };
    arguments.map(redact_one).collect()
}

/// Encodes the message `Profile` of pprof's profile.proto, with one function, location and sample for each name.
fn encode((kind, unit): (&str, &str), values: &BTreeMap<String, u64>) -> Vec<u8> {
    let strings = ["", kind, unit].into_iter().chain(values.keys().map(String::as_str));
    let mut profile = nested(1, &[number(1, 1), number(2, 2)].concat());
    for (id, value) in (1..).zip(values.values()) {
        profile.extend(nested(2, &[number(1, id), number(2, *value)].concat()));
        profile.extend(nested(4, &[number(1, id), nested(4, &number(1, id))].concat()));
        profile.extend(nested(5, &[number(1, id), number(2, id + 2)].concat()));
    }
    profile.extend(strings.flat_map(|text| nested(6, text.as_bytes())));
    profile
}

fn number(field: u32, value: u64) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::uint64::encode(field, &value, &mut encoded);
    encoded
}

fn nested(field: u32, bytes: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(field, &bytes.to_vec(), &mut encoded);
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_on_the_command_line_are_hidden() {
        let arguments = ["consul", "-encrypt", "k", "-node=a", "--token=t", "token"].map(str::to_owned);
        assert_eq!(
            redact(arguments.into_iter()).join(" "),
            "consul -encrypt <redacted> -node=a --token=<redacted> token"
        );
    }

    #[test]
    fn a_profile_links_samples_to_names() {
        let expected: [&[u8]; 5] = [
            b"\x0a\x04\x08\x01\x10\x02",
            b"\x12\x05\x08\x01\x10\xac\x02",
            b"\x22\x06\x08\x01\x22\x02\x08\x01",
            b"\x2a\x04\x08\x01\x10\x03",
            b"\x32\x00\x32\x01k\x32\x01u\x32\x04main",
        ];
        assert_eq!(encode(("k", "u"), &[("main".to_owned(), 300)].into()), expected.concat());
        assert!(!threads().is_empty());
    }
}
