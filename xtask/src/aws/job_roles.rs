//! Checks the IAM roles of jobs with the cluster's own tokens, the AWS CLI, and the STS of mock_aws.py.

use super::account::{Account, line_with};
use super::host::{TIME_LIMIT, text, work_dir};
use super::state::string;
use anyhow::{Context, Result, ensure};
use netns::wait_for;
use std::fs;

const AUDIENCE: &str = "sts.amazonaws.com";
const ROLE: &str = "assumed-role/meshctl-eu-west-1-report/";

/// Prints its identity.
const JOB: &str = r#"job "ID" {
  namespace = "NAMESPACE"
  type      = "batch"
  group "main" {
    task "main" {
      driver = "exec"
      identity {
        name = "aws"
        aud  = ["AUDIENCE"]
        ttl  = "1h"
        file = true
      }
      config {
        command = "/bin/sh"
        args    = ["-c", "cat ${NOMAD_SECRETS_DIR}/nomad_aws.jwt; echo"]
      }
    }
  }
}"#;

pub fn follow_guide(account: &Account<'_>) -> Result<String> {
    Ok(line_with(&account.guide_output("Give a job an IAM role")?, ROLE)?.to_owned())
}

pub fn check_other_jobs(account: &Account<'_>) -> Result<String> {
    account.shell("meshctl namespace apply dev")?;
    let others = [
        ("default", "report2", AUDIENCE, "AccessDenied"),
        ("default", "report:x", AUDIENCE, "AccessDenied"),
        ("dev", "report", AUDIENCE, "AccessDenied"),
        ("dev", "default:report", AUDIENCE, "AccessDenied"),
        ("default", "report", "vault.io", "incorrect token audience"),
    ];
    for (namespace, job, audience, refusal) in others {
        let answer = assume_role(account, &token(account, namespace, job, audience)?)?;
        ensure!(answer.contains(refusal), "STS answers job {job} in {namespace}, for {audience}, with: {answer}");
    }
    Ok(format!("{} tokens were refused", others.len()))
}

pub fn check_rotation(account: &Account<'_>) -> Result<String> {
    let old_token = token(account, "default", "report", AUDIENCE)?;
    let keys = account.json("curl -fsS http://127.0.0.1:4646/.well-known/jwks.json")?;
    account.shell("meshctl operator keyring rotate")?;
    let new_token = token(account, "default", "report", AUDIENCE)?;
    wait_for_answer(account, &new_token, ROLE)?;
    line_with(&assume_role(account, &old_token)?, ROLE)?;

    account.shell(&format!("meshctl operator keyring remove {}", string(&keys["keys"][0]["kid"])))?;
    wait_for_answer(account, &old_token, "unknown key")?;
    line_with(&assume_role(account, &new_token)?, ROLE)?;
    Ok(String::new())
}

/// Runs a job, and returns its identity.
fn token(account: &Account<'_>, namespace: &str, job: &str, audience: &str) -> Result<String> {
    let file = work_dir().join("token.nomad.hcl");
    fs::write(&file, JOB.replace("ID", job).replace("NAMESPACE", namespace).replace("AUDIENCE", audience))?;
    let output = account.shell(&format!(
        "export NOMAD_NAMESPACE={namespace}
        meshctl job stop -purge '{job}' || true
        meshctl job run '{}'
        timeout 120 sh -c \"until meshctl job logs '{job}' | grep eyJ; do sleep 1; done\"",
        text(&file)
    ))?;
    let token = output.split_whitespace().find(|word| word.starts_with("eyJ"));
    Ok(token.with_context(|| format!("job {job} has printed no token:\n{output}"))?.to_owned())
}

/// Returns the ARN of the session, or the error.
fn assume_role(account: &Account<'_>, token: &str) -> Result<String> {
    account.shell(&format!(
        "aws sts assume-role-with-web-identity --role-arn \"$(tofu output -raw report_role_arn)\" \
         --role-session-name test --web-identity-token {token} --query AssumedRoleUser.Arn 2>&1 || true"
    ))
}

fn wait_for_answer(account: &Account<'_>, token: &str, expected: &str) -> Result<()> {
    wait_for("the keys in the bucket to change", TIME_LIMIT / 15, || {
        line_with(&assume_role(account, token)?, expected).map(|_| Some(()))
    })
}
