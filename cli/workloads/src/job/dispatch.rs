//! `meshctl job dispatch`: starts an instance of a parameterized job.

use super::{batch, job_path};
use crate::eval;
use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use cli_base::client::{Endpoint, encode};
use cli_base::output::{key_values, short_id};
use job_validation::PAYLOAD_BYTES_MAX;
use nomad_api::replies::JobDispatchResponse;
use serde_json::json;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

#[derive(Args)]
pub struct Options {
    /// `key=value` for the new job's metadata; may be repeated
    #[arg(long)]
    meta: Vec<String>,
    /// Dispatching again with the same token creates no second job
    #[arg(long, default_value = "")]
    idempotency_token: String,
    /// A prefix for the dispatched job's ID
    #[arg(long, default_value = "")]
    id_prefix_template: String,
    /// Return immediately instead of monitoring the evaluation
    #[arg(long)]
    detach: bool,
    /// Wait until the dispatched job has ended, print its output, and exit with its result
    #[arg(long, conflicts_with = "detach")]
    wait: bool,
    /// The job ID
    pub(super) id: String,
    /// A file with the payload, at most 16 KiB, or `-` for standard input
    payload: Option<PathBuf>,
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<ExitCode> {
    let meta = cli_base::input::parse_meta(&options.meta)?;
    let payload = BASE64_STANDARD.encode(options.payload.as_deref().map(read_payload).transpose()?.unwrap_or_default());
    let request = json!({ "Payload": payload, "Meta": meta, "IdPrefixTemplate": options.id_prefix_template });
    let path = job_path(&options.id, &format!("/dispatch?idempotency_token={}", encode(&options.idempotency_token)));
    let JobDispatchResponse { dispatched_job_id, eval_id, .. } = endpoint.put(&path, &request)?;
    let fields = fields!["Dispatched Job ID" => dispatched_job_id, "Evaluation ID" => short_id(&eval_id)];
    println!("{}\n", key_values(&fields));
    // There is no evaluation if an earlier dispatch had the same idempotency token.
    match (eval_id.is_empty(), options.wait) {
        (true, true) => batch::wait(endpoint, &dispatched_job_id),
        (false, true) => batch::wait_for_eval(endpoint, &eval_id),
        (false, false) if !options.detach => eval::monitor(endpoint, &eval_id, false),
        (_, false) => Ok(ExitCode::SUCCESS),
    }
}

fn read_payload(file: &Path) -> Result<Vec<u8>> {
    let limit = PAYLOAD_BYTES_MAX;
    let reader: Box<dyn Read> = match file.to_str() {
        Some("-") => Box::new(std::io::stdin()),
        _ => Box::new(std::fs::File::open(file).with_context(|| format!("failed to open {}", file.display()))?),
    };
    let mut payload = Vec::new();
    reader.take(limit as u64 + 1).read_to_end(&mut payload).context("failed to read the payload")?;
    if payload.len() > limit {
        bail!("the payload is larger than {limit} bytes; pass a reference to it instead");
    }
    Ok(payload)
}
