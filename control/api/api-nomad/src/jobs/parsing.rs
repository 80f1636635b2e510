//! `/v1/jobs/parse`: from a job file to JSON.
//!
//! In compatibility mode the file is only parsed, as by Nomad. Otherwise the job is also validated, with positions in the
//! errors, and its groups have all defaults.

use api_core::request::body::{RequestBody, read_body};
use api_core::request::params::QueryOptions;
use api_core::request::{AppState, offload};
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::State;
use cluster_state::Table;
use jobspec::{Inputs, ParseError};
use model::namespace::DEFAULT;
use nomad_api::JobsParseRequest;
use serde_json::{Value, json};

/// Fields that clients fill in with their own values where the job file has none.
const CLIENT_DEFAULTS: [&str; 6] = ["AllAtOnce", "Namespace", "NodePool", "Priority", "Region", "Type"];
const SET_BY_SERVERS: [&str; 5] = ["ParentID", "Stable", "Stop", "SubmitTime", "Version"];

pub(crate) async fn parse(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let request: JobsParseRequest = read_body(&body)?;
    if request.job_hcl.is_empty() {
        return Err(HttpError::bad_request("Job spec is empty; send the job file in JobHCL"));
    }

    let mut inputs = Inputs::default();
    inputs.namespace = options.namespace().to_owned();
    // As with Nomad, one set of values may serve several files.
    inputs.is_lenient = true;
    inputs.is_hcl1 = request.hcl1;

    let convert = if options.compatibility_mode { only_parsed } else { validated };
    let job = offload::DRY_RUNS.run(move || {
        inputs.read_file("Variables", &request.variables).map_err(|error| failed(&error))?;
        convert(&request, &inputs).map_err(|error| failed(&error))
    });
    Ok(json_response(&state, &options, state.snapshot().table_index(Table::Jobs), &job.await??))
}

fn only_parsed(request: &JobsParseRequest, inputs: &Inputs) -> Result<Value, ParseError> {
    let mut job = jobspec::parse_to_json("job", &request.job_hcl, inputs)?;
    if inputs.namespace != DEFAULT {
        job.entry("Namespace").or_insert(inputs.namespace.as_str().into());
    }
    Ok(nomad_api::with_unset_fields(if request.canonicalize { nomad_api::canonicalized(job) } else { job }).into())
}

fn validated(request: &JobsParseRequest, inputs: &Inputs) -> Result<Value, ParseError> {
    let parsed = jobspec::parse_hcl_with("job", &request.job_hcl, inputs)?.job;
    let mut job = json!(nomad_api::Job::as_written(&parsed));
    if !request.canonicalize {
        // A file that is valid as a job has no key that the conversion refuses.
        let written = jobspec::parse_to_json("job", &request.job_hcl, inputs).unwrap_or_default();
        for field in CLIENT_DEFAULTS {
            let is_set = written.contains_key(field) || (field == "Namespace" && inputs.namespace != DEFAULT);
            if !is_set {
                job[field] = Value::Null;
            }
        }
        for field in SET_BY_SERVERS {
            job[field] = Value::Null;
        }
    }
    Ok(job)
}

fn failed(error: &dyn std::error::Error) -> HttpError {
    HttpError::bad_request(format!("Failed to parse job: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(settings: &str) -> JobsParseRequest {
        let task = "task \"t\" {\ndriver = \"exec\"\nconfig { command = \"a\" }\n}";
        JobsParseRequest {
            job_hcl: format!("job \"j\" {{\n{settings}\ngroup \"g\" {{\n{task}\n}}\n}}"),
            ..Default::default()
        }
    }

    fn inputs() -> Inputs {
        let mut inputs = Inputs::default();
        inputs.namespace = DEFAULT.to_owned();
        inputs
    }

    #[test]
    fn a_written_default_is_kept_and_an_unset_one_is_null() {
        for convert in [only_parsed, validated] {
            let job = convert(&request("region = \"global\"\npriority = 50"), &inputs()).expect("a job");
            assert_eq!([&job["Region"], &job["Priority"]], [&json!("global"), &json!(50)]);
            assert_eq!([&job["Type"], &job["Namespace"]], [&Value::Null; 2]);
        }
    }

    #[test]
    fn only_compatibility_mode_converts_an_invalid_job() {
        assert_eq!(only_parsed(&request("priority = 500"), &inputs()).expect("a job")["Priority"], 500);
        assert!(validated(&request("priority = 500"), &inputs()).is_err());
        assert!(only_parsed(&request("prioritty = 50"), &inputs()).is_err());
    }
}
