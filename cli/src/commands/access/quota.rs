//! `meshctl quota`: limits the resources that namespaces may use.

use crate::client::{Endpoint, encode};
use crate::commands::spec_file;
use crate::commands::workloads::job::file::write_example;
use crate::output::json::{list, print_json, text};
use crate::output::table::{columns, key_values, row};
use anyhow::Result;
use clap::Subcommand;
use config::document::{Reader, Section};
use model::{Limits, Quota};
use serde_json::Value;
use std::path::PathBuf;

/// The fields of a limit, with their names and units in tables.
const LIMITS: [(&str, &str); 5] = [
    ("CPU", "CPU (MHz)"),
    ("Cores", "Cores"),
    ("MemoryMB", "Memory (MB)"),
    ("MemoryMaxMB", "Memory Max (MB)"),
    ("Allocations", "Allocations"),
];

#[derive(Subcommand)]
pub enum Command {
    /// Create an example of a quota's description
    Init {
        /// The file to create
        #[arg(default_value = "quota.hcl")]
        file: PathBuf,
    },
    /// Create a quota, or change one; `namespace apply -quota` assigns it to a namespace
    Apply {
        /// The file is JSON, as `quota inspect` prints it
        #[arg(long)]
        json: bool,
        /// An HCL file, or `-` for standard input
        file: PathBuf,
    },
    /// Delete a quota that no namespace uses
    Delete {
        /// The quota's name
        name: String,
    },
    /// Print a quota as JSON
    Inspect {
        /// Print JSON
        #[arg(long, hide = true)]
        json: bool,
        /// The quota's name
        name: String,
    },
    /// List the quotas
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show a quota and its usage
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The quota's name
        name: String,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    let at = |name: &str| format!("/v1/quota/{}", encode(name));
    match command {
        Command::Init { file } => {
            write_example(&file, include_bytes!("../../../../examples/quota.hcl"))?;
            println!("Example quota specification written to {}", file.display());
        }
        Command::Apply { json, file } => {
            let quota: nomad_api::QuotaSpec = spec_file::read(&file, json, "quota", parse_quota)?;
            let _: Value = endpoint.put("/v1/quota", &quota)?;
            println!("Successfully applied quota specification \"{}\"!", quota.name.unwrap_or_default());
        }
        Command::Delete { name } => {
            let _: Value = endpoint.delete(&at(&name))?;
            println!("Successfully deleted quota \"{name}\"!");
        }
        Command::Inspect { name, .. } => print_json(&endpoint.get::<Value>(&at(&name))?),
        Command::Status { json, name } => {
            let usage: Value = endpoint.get(&format!("/v1/quota/usage/{}", encode(&name)))?;
            if json { print_json(&usage) } else { println!("{}", describe(&endpoint.get(&at(&name))?, &usage)) }
        }
        Command::List { json } => {
            let all: Value = endpoint.get("/v1/quotas")?;
            if json { print_json(&all) } else { println!("{}", quota_table(&all)) }
        }
    }
    Ok(())
}

/// A quota as its file has it. The servers know their region, and check it.
struct QuotaFile {
    parse_quota: Quota,
    region: Option<String>,
}

impl From<&QuotaFile> for nomad_api::QuotaSpec {
    fn from(file: &QuotaFile) -> Self {
        let mut spec = Self::from(&file.parse_quota);
        spec.limits.iter_mut().flatten().for_each(|limit| limit.region.clone_from(&file.region));
        spec
    }
}

fn parse_quota(reader: &mut Reader<'_>) -> QuotaFile {
    let (mut top, mut region) = (reader.top(), None);
    top.name = "a quota";
    let mut quota = Quota {
        name: reader.text(&mut top, "name").unwrap_or_default(),
        description: reader.text(&mut top, "description").unwrap_or_default(),
        ..Quota::default()
    };
    if let Some(mut limit) = reader.section(&mut top, "limit") {
        region = reader.text(&mut limit, "region");
        if let Some(mut of_region) = reader.section(&mut limit, "region_limit") {
            quota.limits = limits(reader, &mut of_region);
            let unsupported = ["device", "storage"].map(|key| (key, "leave it out"));
            reader.finish(of_region, &unsupported);
        }
        reader.finish(limit, &[("variables_limit", "leave it out")]);
    }
    reader.finish(top, &[]);
    QuotaFile { parse_quota: quota, region }
}

/// Reads limits with Nomad's meaning: 0 is no limit, -1 allows nothing.
fn limits(reader: &mut Reader<'_>, section: &mut Section) -> Limits {
    let mut limit = |key| match reader.number(section, key, -1, i64::MAX) {
        None | Some(0) => None,
        Some(limit) => Some(u64::try_from(limit).unwrap_or(0)),
    };
    Limits {
        cpu_mhz: limit("cpu"),
        cores: limit("cores"),
        memory_mb: limit("memory"),
        memory_max_mb: limit("memory_max"),
        allocs: limit("allocations"),
    }
}

fn quota_table(all: &Value) -> String {
    let mut rows = vec![row(["Name", "Description"])];
    rows.extend(list(all).iter().map(|one| ["Name", "Description"].map(|field| text(one, field)).to_vec()));
    columns(&rows)
}

fn describe(quota: &Value, usage: &Value) -> String {
    let summary = key_values(&[("Name", text(quota, "Name")), ("Description", text(quota, "Description"))]);
    format!("{summary}\n\nQuota Limits\n{}", limit_table(quota, usage))
}

/// A table of the limits and their usage.
pub fn limit_table(quota: &Value, usage: &Value) -> String {
    let limit = &quota["Limits"][0];
    let used = &usage["Used"][text(limit, "Hash")]["RegionLimit"];
    let mut rows = vec![row(["Resource", "Usage", "Limit"])];
    for (field, name) in LIMITS {
        let max = match limit["RegionLimit"][field].as_i64() {
            None | Some(0) => "inf".to_owned(),
            Some(max) => max.max(0).to_string(),
        };
        rows.push(vec![name.to_owned(), text(used, field), max]);
    }
    columns(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_is_a_quota() {
        let files = [("quota.hcl".to_owned(), include_str!("../../../../examples/quota.hcl").to_owned())];
        let mut reader = Reader::new(&files);
        let QuotaFile { parse_quota: quota, region } = parse_quota(&mut reader);
        assert_eq!((reader.into_problems(), region.as_deref()), (vec![], Some("global")));
        assert_eq!((quota.limits.cpu_mhz, quota.limits.cores, quota.limits.allocs), (Some(2500), None, Some(20)));
    }

    #[test]
    fn a_limit_may_name_any_region() {
        let text = "name = \"small\"\nlimit {\n  region = \"eu\"\n}\n".to_owned();
        let file = spec_file::from_hcl("quota.hcl".to_owned(), text, "quota", parse_quota).unwrap();
        let limits = nomad_api::QuotaSpec::from(&file).limits.unwrap();
        assert_eq!(limits[0].region.as_deref(), Some("eu"));
    }
}
