//! Promotes or reverts deployments by the traffic of their canaries. `scheduler` decides; this gives it the metrics.

use catalog::Catalog;
use cluster_state::{Command, Deployment, EvalTrigger};
use scheduler::{Analysis, Served};
use server_core::raft::Replica;
use server_core::state::evals::new_eval;
use server_traffic::Traffic;
use std::sync::Arc;
use std::time::Duration;
use traffic::View;

/// Nodes report every few seconds, so looking more often would show nothing new.
const TICK: Duration = Duration::from_secs(2);

pub(super) async fn run(replica: Arc<Replica>, traffic: Arc<Traffic>) {
    loop {
        tokio::time::sleep(TICK).await;
        let catalog = replica.snapshot();
        if !catalog.deployments().iter().any(|deployment| is_analyzed(&catalog, deployment)) {
            continue;
        }

        let view = traffic.view();
        let conclusions = tokio::task::spawn_blocking(move || {
            catalog
                .deployments()
                .iter()
                .filter_map(|deployment| conclusion(&catalog, deployment, &view))
                .collect::<Vec<_>>()
        });
        let Ok(commands) = conclusions.await else { return };

        for command in commands {
            if let Err(error) = replica.propose(command).await {
                tracing::info!(%error, "failed to conclude a canary analysis; will retry");
            }
        }
    }
}

/// Whether the deployment has canaries whose traffic is being compared.
pub fn is_analyzed(catalog: &Catalog, deployment: &Deployment) -> bool {
    deployment.is_active()
        && catalog.jobs().get(&deployment.job_id).is_some_and(|job| scheduler::awaits_analysis(deployment, job))
}

/// The analysis as it stands. Every server has the metrics for it, but only the leader acts on it.
pub fn analyze(catalog: &Catalog, deployment: &Deployment, view: &View) -> Vec<Analysis> {
    let Some(job) = catalog.jobs().get(&deployment.job_id).filter(|_| is_analyzed(catalog, deployment)) else {
        return Vec::new();
    };
    let allocs: Vec<_> = catalog.allocs().of_job(&job.id).map(AsRef::as_ref).collect();
    let served =
        |allocs: &_, since| Served { stats: view.of_allocations(allocs, since), measured: view.measured_since(since) };
    scheduler::analyze_canaries(deployment, job, &allocs, served, view.now())
}

fn conclusion(catalog: &Catalog, deployment: &Deployment, view: &View) -> Option<Command> {
    let analyses = analyze(catalog, deployment, view);
    let versions = catalog.jobs().versions(&deployment.job_id);
    let update = scheduler::conclude_analysis(deployment, versions, &analyses);
    if update.changes_nothing() {
        return None;
    }

    for Analysis { group, verdict, message, .. } in &analyses {
        let job = &deployment.job_id;
        let verdict = verdict.as_str();
        tracing::info!(%job, deployment = %deployment.id, group, verdict, reason = message, "canary analysis ended");
    }
    let eval = new_eval(deployment.job_id.clone(), versions.first()?.priority, EvalTrigger::DeploymentWatcher);
    Some(Command::UpdateDeployment { update, eval })
}
