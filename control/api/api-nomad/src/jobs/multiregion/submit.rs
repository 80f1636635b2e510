//! Registers a job in all of its regions. None is changed unless all have accepted the job in a dry run.

use super::{addressed_region, describe_failures, region_names, step};
use crate::errors::rejected;
use api_core::region_client::{RegionClient, encode, is_unavailable};
use api_core::request::params::QueryOptions;
use api_core::response::HttpError;
use axum::http::Method;
use futures::StreamExt;
use model::RolloutId;
use nomad_api::{JobRegisterRequest, JobRegisterResponse, RolloutCheck, RolloutStep};
use serde::de::DeserializeOwned;
use server::ServerState;
use server::clock;

/// Each check holds a copy of the job.
const CHECKS_AT_ONCE: usize = 8;

struct Submission<'a> {
    state: &'a ServerState,
    options: &'a QueryOptions,
    client: &'a RegionClient,
    request: JobRegisterRequest,
}

/// Responds as the addressed region does.
pub(in crate::jobs) async fn submit(
    state: &ServerState,
    options: &QueryOptions,
    client: &RegionClient,
    request: JobRegisterRequest,
) -> Result<JobRegisterResponse, HttpError> {
    let block = request.job.as_ref().and_then(|job| job.multiregion.as_ref());
    let regions = block.map_or(Ok(Vec::new()), region_names).map_err(|error| rejected(options, error))?;
    let addressed = addressed_region(state, options);
    if request.enforce_index && !regions.iter().any(|name| name == addressed) {
        return Err(HttpError::bad_request(format!(
            "the job does not name region `{addressed}`, so it has no modify index there; address one of its regions"
        )));
    }

    let submission = Submission { state, options, client, request };
    let (accepted, skipped) = submission.check_all(&regions).await?;
    submission.register_all(&accepted, &plan_rollout(&accepted, skipped)).await
}

/// A job that all regions have already keeps its rollout, so that submitting it again changes nothing.
fn plan_rollout(accepted: &[(String, RolloutCheck)], skipped: Vec<String>) -> RolloutStep {
    let checks = || accepted.iter().map(|(_, check)| check);
    let current = checks().next().map(|check| &check.unchanged_rollout).filter(|id| !id.is_empty());
    let current = current.filter(|id| skipped.is_empty() && checks().all(|check| check.unchanged_rollout == **id));
    RolloutStep {
        id: current.cloned().unwrap_or_else(|| RolloutId(clock::random_seed()).to_string()),
        // The regions' version numbers may have diverged. The highest next version is new in all of them.
        version: checks().map(|check| check.next_version).max().unwrap_or(0),
        skipped,
    }
}

impl Submission<'_> {
    /// Returns the regions that accept the job, and those that are skipped.
    async fn check_all(&self, regions: &[String]) -> Result<(Vec<(String, RolloutCheck)>, Vec<String>), HttpError> {
        let checks: Vec<_> = regions.iter().map(|region| self.check(region)).collect();
        let outcomes: Vec<_> = futures::stream::iter(checks).buffered(CHECKS_AT_ONCE).collect().await;
        let mut accepted = Vec::new();
        let mut failures = Vec::new();
        for (region, outcome) in regions.iter().zip(outcomes) {
            match outcome {
                Ok(check) => accepted.push((region.clone(), check)),
                Err(error) => failures.push((region.as_str(), error)),
            }
        }

        // Regions that are down can be skipped, if the caller has asked for that, at least one region accepts the job,
        // and none refuses it. Otherwise the error has the status of a refusal, if there is one.
        let refusal = failures.iter().find(|(_, error)| !is_unavailable(error));
        let can_skip = refusal.is_none() && !accepted.is_empty();
        let Some((_, first)) = refusal.or(failures.first()).filter(|_| !(can_skip && self.request.skip_unreachable))
        else {
            return Ok((accepted, failures.iter().map(|(region, _)| (*region).to_owned()).collect()));
        };

        let hint = if can_skip {
            "\nTry again later, or leave out the regions that are down with `meshctl job run -skip-unreachable`."
        } else if first.status() == axum::http::StatusCode::FORBIDDEN {
            "\nThe token must be valid in all regions of the job, as a global token is."
        } else {
            ""
        };
        let text = format!("the job was not registered in any region:\n{}{hint}", describe_failures(&failures));
        Err(HttpError::new(first.status(), text))
    }

    async fn check(&self, region: &str) -> Result<RolloutCheck, HttpError> {
        // Each region has its own indexes, so the caller's index applies only to the addressed region.
        let enforce_index = self.request.enforce_index && region == addressed_region(self.state, self.options);
        let request =
            JobRegisterRequest { enforce_index, rollout: Some(RolloutStep::default()), ..self.request.clone() };
        if region == self.state.region() {
            step::check(self.state, self.options, request).await
        } else {
            self.send(region, &request).await
        }
    }

    /// The order is the same for everybody, and each region must still be as it was checked. So of two submissions at
    /// the same time, the second one usually fails at the first region.
    async fn register_all(
        &self,
        accepted: &[(String, RolloutCheck)],
        rollout: &RolloutStep,
    ) -> Result<JobRegisterResponse, HttpError> {
        let mut response = JobRegisterResponse::default();
        let mut warnings = Vec::<String>::new();
        for (done, (region, check)) in accepted.iter().enumerate() {
            let registered = self.register(region, check, rollout).await;
            let registered = registered.map_err(|error| partial_failure(accepted, done, &error))?;
            warnings.extend(registered.warnings.lines().map(str::to_owned));
            if region == addressed_region(self.state, self.options) {
                response = registered;
            }
        }

        for region in &rollout.skipped {
            warnings.push(format!("Region `{region}` is down and keeps its version; submit the job again later."));
        }

        // Several regions may give the same warning, so show each line once.
        let mut seen = std::collections::BTreeSet::new();
        warnings.retain(|line| seen.insert(line.clone()));
        Ok(JobRegisterResponse { warnings: warnings.join("\n"), rollout_id: rollout.id.clone(), ..response })
    }

    async fn register(
        &self,
        region: &str,
        check: &RolloutCheck,
        rollout: &RolloutStep,
    ) -> Result<JobRegisterResponse, HttpError> {
        let request = JobRegisterRequest {
            enforce_index: true,
            job_modify_index: check.job_modify_index,
            rollout: Some(rollout.clone()),
            ..self.request.clone()
        };
        if region == self.state.region() {
            step::register(self.state, self.options, request, rollout.clone()).await
        } else {
            self.send(region, &request).await
        }
    }

    async fn send<T: DeserializeOwned>(&self, region: &str, request: &JobRegisterRequest) -> Result<T, HttpError> {
        let namespace = self.options.get("namespace").map(|name| format!("&namespace={}", encode(name)));
        let target = format!("/v1/jobs?region={region}{}", namespace.unwrap_or_default());
        let content = serde_json::to_vec(request).map_err(|error| HttpError::internal(error.to_string()))?;
        self.client.send(self.state, region, (Method::PUT, &target), content.into()).await
    }
}

/// The error if the region at position `failed` did not confirm the registration.
fn partial_failure(accepted: &[(String, RolloutCheck)], failed: usize, error: &HttpError) -> HttpError {
    let names = |regions: &[(String, RolloutCheck)]| match regions {
        [] => "none".to_owned(),
        _ => regions.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", "),
    };
    let is_unknown = is_unavailable(error) || error.status().is_server_error();
    let outcome = if is_unknown { "may or may not have got the job" } else { "refused the job" };
    let text = format!(
        "region `{}` {outcome}: {}\nRegistered in: {}. Not tried: {}.\nDeployments stay pending until all regions have \
         the job; jobs without deployments start where they are registered. Submit the job again.",
        accepted[failed].0,
        error.text(),
        names(&accepted[..failed]),
        names(&accepted[failed + 1..]),
    );
    HttpError::new(error.status(), text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checks(answers: &[(&str, u64)]) -> Vec<(String, RolloutCheck)> {
        let check = |(id, next_version): &(&str, u64)| RolloutCheck {
            unchanged_rollout: (*id).to_owned(),
            next_version: *next_version,
            job_modify_index: 0,
        };
        ["us", "eu", "ap"].into_iter().map(str::to_owned).zip(answers.iter().map(check)).collect()
    }

    #[test]
    fn only_a_job_that_is_unchanged_everywhere_keeps_its_rollout() {
        let unchanged = checks(&[("a1", 3), ("a1", 3)]);
        assert_eq!(plan_rollout(&unchanged, Vec::new()).id, "a1");
        assert_ne!(plan_rollout(&unchanged, vec!["ap".to_owned()]).id, "a1");
        let new = plan_rollout(&checks(&[("a1", 3), ("", 7)]), Vec::new());
        assert_eq!((new.id.len(), new.version), (16, 7));
    }

    #[test]
    fn a_partial_failure_says_which_regions_have_the_job() {
        let error = partial_failure(&checks(&[("", 0); 3]), 1, &HttpError::forbidden("Permission denied"));
        let expected = "region `eu` refused the job: Permission denied\nRegistered in: us. Not tried: ap.\n";
        assert!(error.text().starts_with(expected), "{}", error.text());
    }
}
