//! `meshctl job history` and `job tag`: a job's versions, and their tags.

use super::fields::submit_date;
use super::job_path;
use super::plan::render_diff;
use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use cli_base::client::{Endpoint, encode, with_query};
use cli_base::output::{Reply, key_values, or_empty, print_json, time};
use nomad_api::Job;
use nomad_api::replies::{JobChange, JobVersionsResponse};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

#[derive(Args)]
pub struct Options {
    /// Show what each version changed
    #[arg(short)]
    patch: bool,
    /// Show how each version differs from the one with this tag
    #[arg(long, value_name = "TAG", conflicts_with = "diff_version")]
    diff_tag: Option<String>,
    /// Show how each version differs from this one
    #[arg(long, value_name = "VERSION")]
    diff_version: Option<u64>,
    /// Also show each version's definition
    #[arg(long, conflicts_with_all = ["patch", "json"])]
    full: bool,
    /// Only this version
    #[arg(long)]
    version: Option<u64>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// The job ID
    pub(super) id: String,
}

#[derive(Subcommand)]
pub enum TagCommand {
    /// Tag a version, which keeps it and its job from garbage collection
    Apply {
        /// The tag's name, unique among the job's versions
        #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
        name: String,
        /// A description of the version
        #[arg(long, default_value = "")]
        description: String,
        /// The version to tag [default: the newest]
        #[arg(long)]
        version: Option<u64>,
        /// The job ID
        id: String,
    },
    /// Remove a tag
    Unset {
        /// The tag's name
        #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
        name: String,
        /// The job ID
        id: String,
    },
}

/// Prints the versions of a job, newest first.
pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    let base = options.diff_version.map(|version| version.to_string());
    let query = [("diffs", Some("true")), ("diff_tag", options.diff_tag.as_deref()), ("diff_version", base.as_deref())];
    let reply: Reply<JobVersionsResponse> = endpoint.get(&with_query(&job_path(&options.id, "/versions"), query))?;
    let JobVersionsResponse { versions, diffs, changes } = reply.decode()?;
    let raw = &reply.json()["Versions"];
    let only = options.version.map(|version| position(&versions, version, &options.id)).transpose()?;
    if options.json {
        let mut raw = raw.clone();
        for (version, job) in raw.as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut).zip(&versions) {
            version.insert("Changes".to_owned(), json!(changes_of(job, &changes).collect::<Vec<_>>()));
        }
        print_json(only.map_or(&raw, |position| &raw[position]));
        return Ok(());
    }
    let shows_diffs = options.patch || options.diff_tag.is_some() || base.is_some();
    let diffs = diffs.filter(|_| shows_diffs).unwrap_or_default();
    let describe = |(position, job): (usize, &Job)| {
        let diff = diffs.get(position).map(|diff| format!("\nDiff        =\n{}", render_diff(diff)));
        let full = options.full.then(|| format!("\nFull        = JSON Job:\n{:#}", raw[position]));
        format!("{}{}{}", summary(job, &changes), or_empty(diff), or_empty(full))
    };
    let shown = versions.iter().enumerate().filter(|(position, _)| only.is_none_or(|only| only == *position));
    println!("{}", shown.map(describe).collect::<Vec<_>>().join("\n\n"));
    Ok(())
}

pub fn tag(endpoint: &Endpoint, command: &TagCommand) -> Result<()> {
    let path = |id: &str, name: &str| job_path(id, &format!("/versions/{}/tag", encode(name)));
    match command {
        TagCommand::Apply { name, description, version, id } => {
            let newest = || anyhow::Ok(endpoint.get::<Job>(&job_path(id, ""))?.version.unwrap_or(0));
            let version = version.map_or_else(newest, Ok)?;
            endpoint.put::<IgnoredAny>(&path(id, name), &json!({ "Version": version, "Description": description }))?;
            println!("Job version {version} tagged with name {name:?}");
        }
        TagCommand::Unset { name, id } => {
            endpoint.delete::<IgnoredAny>(&path(id, name))?;
            println!("Tag {name:?} removed from job {id:?}");
        }
    }
    Ok(())
}

/// The version that a number or a tag stands for.
pub fn resolve_version(endpoint: &Endpoint, id: &str, text: &str) -> Result<u64> {
    if let Ok(version) = text.parse() {
        return Ok(version);
    }
    let JobVersionsResponse { versions, .. } = endpoint.get(&job_path(id, "/versions"))?;
    let has_tag = |job: &&Job| job.version_tag.as_ref().is_some_and(|tag| tag.name.as_deref() == Some(text));
    let version = versions.iter().find(has_tag).and_then(|job| job.version);
    version.with_context(|| format!("job {id} has no version with the tag {text:?}; see `meshctl job history {id}`"))
}

/// One version of a job, as the server sent it.
pub fn read_version(endpoint: &Endpoint, id: &str, version: u64) -> Result<Value> {
    let reply: Reply<JobVersionsResponse> = endpoint.get(&job_path(id, "/versions"))?;
    Ok(reply.json()["Versions"][position(&reply.decode()?.versions, version, id)?].clone())
}

fn position(versions: &[Job], version: u64, id: &str) -> Result<usize> {
    let found = versions.iter().position(|job| job.version == Some(version));
    found.with_context(|| format!("job {id} has no version {version}; see `meshctl job history {id}`"))
}

fn changes_of<'a>(job: &'a Job, changes: &'a [JobChange]) -> impl Iterator<Item = &'a JobChange> {
    changes.iter().filter(|change| Some(change.version) == job.version)
}

fn summary(job: &Job, changes: &[JobChange]) -> String {
    let mut fields = fields!["Version" => or_empty(job.version), "Stable" => or_empty(job.stable), "Submit Date" => submit_date(job)];
    if let Some(tag) = &job.version_tag {
        fields.extend(fields!["Tag Name" => or_empty(tag.name.as_ref())]);
        fields.extend(tag.description.clone().filter(|text| !text.is_empty()).map(|text| ("Tag Description", text)));
    }
    fields.extend(changes_of(job, changes).map(|change| ("Change", format!("{} {change}", time(change.time)))));
    key_values(&fields)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli_base::client::mock::mock_api;

    #[test]
    fn a_version_is_a_number_or_a_tag() {
        let versions = r#"{ "Versions": [{ "Version": 7 }, { "Version": 2, "VersionTag": { "Name": "golden" } }] }"#;
        let resolve = |text| resolve_version(&mock_api("200 OK", versions), "web", text).ok();
        assert_eq!(["5", "golden", "gold"].map(resolve), [Some(5), Some(2), None]);
    }
}
