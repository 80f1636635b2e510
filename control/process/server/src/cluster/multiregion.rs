//! Coordinates multiregion jobs with their other regions. The `multiregion` crate makes the decisions.
//!
//! Every server asks the other regions, so that it can tell them whom it reaches, and knows how long a region has been
//! silent when it becomes the leader. Only the leader acts.

use super::regions::{RegionError, Regions};
use catalog::Catalog;
use cluster_state::EvalTrigger;
use model::{Job, JobId, Multiregion, RolloutId};
use multiregion::{Decision, Peers, Question, Report};
use ordered::CollectMap;
use parking_lot::Mutex;
use server_core::raft::Replica;
use server_core::state::evals;
use server_core::util::KeyedTasks;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::Status;
use wire::pb;
use wire::pb::multiregion_jobs_client::MultiregionJobsClient;

const ASK_INTERVAL: Duration = Duration::from_secs(1);
const DECIDE_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of jobs in one call.
const QUESTIONS_MAX: usize = 256;

pub(crate) struct MultiregionJobs {
    replica: Arc<Replica>,
    regions: Arc<Regions>,
    peers: Mutex<Peers>,
    /// The origin of the times in `peers`.
    started_at: Instant,
}

impl MultiregionJobs {
    pub(crate) fn new(replica: Arc<Replica>, regions: Arc<Regions>) -> Self {
        Self { replica, regions, peers: Mutex::default(), started_at: Instant::now() }
    }

    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.keep_asking(), self.keep_deciding());
    }

    /// Answers a linked region. A region without a leader does not answer, and so counts as lost.
    pub(crate) async fn answer(&self, caller: &str, request: pb::JobReportsRequest) -> Result<pb::JobReports, Status> {
        if request.jobs.len() > QUESTIONS_MAX {
            return Err(Status::invalid_argument(format!("expected at most {QUESTIONS_MAX} jobs in one call")));
        }

        self.replica.read_barrier().await?;
        let catalog = self.replica.snapshot();
        let answer = |asked: pb::JobReportRequest| {
            let question = Question { job_id: JobId::from_text(asked.job_id), holds_share: asked.holds_share };
            encode(multiregion::report(&catalog, &self.peers.lock(), caller, &question, self.started_at.elapsed()))
        };
        Ok(pb::JobReports { jobs: request.jobs.into_iter().map(answer).collect() })
    }

    async fn keep_asking(self: &Arc<Self>) {
        let mut calls = KeyedTasks::default();
        loop {
            let questions = multiregion::questions(&self.replica.snapshot());
            self.peers.lock().retain(|region| questions.contains_key(region));
            // A region whose last call is still running is skipped, and delays no other.
            for (region, questions) in questions {
                calls.run(region.clone(), Arc::clone(self).ask(region, questions));
            }
            tokio::time::sleep(ASK_INTERVAL).await;
        }
    }

    async fn ask(self: Arc<Self>, region: String, questions: Vec<Question>) {
        let reports = self.fetch_reports(&region, &questions).await;
        let now = self.started_at.elapsed();
        match reports {
            Ok(reports) => self.peers.lock().on_reports(&region, reports, now),
            Err(error) => {
                tracing::debug!(region, %error, "failed to read the state of multiregion jobs; will retry");
                self.peers.lock().on_failure(&region, now);
            }
        }
    }

    async fn fetch_reports(
        &self,
        region: &str,
        questions: &[Question],
    ) -> Result<BTreeMap<JobId, Report>, RegionError> {
        let link = self.regions.find(region)?;
        let mut reports = BTreeMap::new();
        for chunk in questions.chunks(QUESTIONS_MAX) {
            let request = to_request(chunk);
            let call = self.regions.call(&link, |channel| {
                let request = request.clone();
                async move { MultiregionJobsClient::new(channel).report(request).await }
            });
            let (reply, _lease) = call.await?;
            // The reports name no job. They are in the order of the questions.
            reports
                .extend(chunk.iter().map(|question| question.job_id.clone()).zip(reply.jobs.into_iter().map(decode)));
        }
        Ok(reports)
    }

    async fn keep_deciding(&self) {
        loop {
            tokio::time::sleep(DECIDE_INTERVAL).await;
            // The barrier costs a round of messages, so it is passed only when something seems to be due.
            let is_due = self.replica.is_leader() && !self.decisions(&self.replica.snapshot()).is_empty();
            if is_due && self.replica.read_barrier().await.is_ok() {
                let decisions = self.decisions(&self.replica.snapshot());
                for (job, decision) in decisions {
                    self.apply(&job, decision).await;
                }
            }
        }
    }

    fn decisions(&self, catalog: &Catalog) -> Vec<(Arc<Job>, Decision)> {
        let mut decisions = Vec::new();
        for stored in catalog.jobs().multiregion() {
            let due = multiregion::decide(catalog, stored, &self.peers.lock(), self.started_at.elapsed());
            decisions.extend(due.into_iter().map(|decision| (Arc::clone(stored.newest()), decision)));
        }
        decisions
    }

    async fn apply(&self, job: &Job, decision: Decision) {
        let trigger = match &decision {
            Decision::UpdateDeployment(_) => EvalTrigger::DeploymentWatcher,
            Decision::SetTakeover(shares) => {
                tracing::warn!(job = %job.id, ?shares, "changing the allocations that run in place of other regions");
                EvalTrigger::NodeUpdate
            }
        };
        if let Err(error) = self.replica.propose(decision.into_command(evals::for_job(job, trigger))).await {
            tracing::info!(job = %job.id, %error, "failed to advance a multiregion job; will retry");
        }
    }
}

fn to_request(questions: &[Question]) -> pb::JobReportsRequest {
    let asked = |question: &Question| pb::JobReportRequest {
        job_id: question.job_id.to_text(),
        holds_share: question.holds_share,
    };
    pb::JobReportsRequest { jobs: questions.iter().map(asked).collect() }
}

fn encode(report: Report) -> pb::JobReport {
    pb::JobReport {
        rollout_id: report.rollout.map_or(0, |(id, _)| id.0),
        phase: report.rollout.map(|(_, phase)| pb::RolloutPhase::from(phase).into()),
        takes_over: report.takes_over,
        missing: report.missing,
        taken_over: report.taken_over,
        reaches: report.reaches.into_iter().collect(),
    }
}

/// Keeps no more than a job can have, whatever the other region sends.
fn decode(report: pb::JobReport) -> Report {
    let is_name = |name: &String| name.len() <= model::validation::NAME_BYTES_MAX;
    let phase = report.phase.and_then(|number| pb::RolloutPhase::try_from(number).ok()?.known());
    let taken_over = report.taken_over.into_iter().filter(|(name, _)| is_name(name));
    Report {
        rollout: phase.map(|phase| (RolloutId(report.rollout_id), phase)),
        takes_over: report.takes_over,
        missing: report.missing,
        taken_over: taken_over.take(Multiregion::REGIONS_MAX).collect_map(),
        reaches: report.reaches.into_iter().filter(is_name).take(Multiregion::REGIONS_MAX).collect(),
    }
}
