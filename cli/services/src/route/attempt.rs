//! `meshctl route trace -try`: has the cluster make a call step by step.

use anyhow::{Result, bail};
use cli_base::client::Endpoint;
use cli_base::output::{columns, print_json};
use nomad_api::routes::attempt::{Attempt, AttemptRequest, PATH, StepStatus};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);

pub fn run(endpoint: &Endpoint, request: &AttemptRequest, json: bool) -> Result<()> {
    let attempt: Attempt = endpoint.with_timeout(TIMEOUT).put(PATH, request)?;
    if json {
        print_json(&serde_json::to_value(&attempt)?);
    } else {
        println!("{}", render(&attempt));
    }
    if let Some(step) = attempt.steps.iter().find(|step| step.status == StepStatus::Failed) {
        bail!("the call fails at the step `{}`", step.name);
    }
    Ok(())
}

fn render(attempt: &Attempt) -> String {
    let mut rows = Vec::new();
    for step in &attempt.steps {
        let status = match step.status {
            StepStatus::Ok => "ok",
            StepStatus::Doubtful => "check",
            StepStatus::Failed => "FAILED",
        };
        rows.push(vec![step.name.clone(), status.to_owned(), step.text.clone()]);
    }
    columns(&rows)
}
