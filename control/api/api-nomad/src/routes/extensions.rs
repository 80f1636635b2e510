//! The routes under `/v1/mesh/` that extend Nomad's routes for jobs and snapshots.

use crate::jobs::{multiregion, operations};
use crate::operator::snapshot;
use acl::Capability::{ReadJob, RegisterJob};
use api_core::routes::Requirement::{ClusterManagement, Namespace};
use api_core::routes::Section;
use api_core::sections;

pub static SECTIONS: &[Section] = sections! {
    "Job extensions" on [Main] {
        WRITE "/v1/mesh/job/{id}/restart" => operations::restart, Namespace(RegisterJob),
            "Replaces all allocations of a job, as an update would. Takes `?namespace`. Returns `EvalID`, \
             `EvalCreateIndex`, `JobModifyIndex` and `Index`.";
        GET "/v1/mesh/job/{id}/regions" => multiregion::status::list, Namespace(ReadJob),
            "Lists the regions of a multiregion job with `Region`, `Status`, `Error`, `Stop`, `Version`, `RolloutID`, \
             `Rollout`, `Skipped`, `DeploymentID`, `Description`, `Desired`, `Healthy` and `TakenOver`. Each region \
             checks the token itself. Takes `?namespace`, and `?local=true` for only the region that answers.";
    }
    "Snapshot extensions" on [Main] {
        WRITE "/v1/mesh/snapshot/plan" => snapshot::plan_restore, ClusterManagement,
            "Shows what restoring the snapshot in the body would do, and changes nothing. Takes `?force`. Returns \
             `Changes` (`Action`, `Namespace`, `Name`, `FromNode`, `ToNode`) and `Unplaced` (`Namespace`, `Job`, \
             `Group`, `Count`).";
    }
};
