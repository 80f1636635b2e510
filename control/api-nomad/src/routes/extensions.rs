//! The routes under `/v1/mesh/` that extend Nomad's routes for jobs.

use crate::jobs::{multiregion, operations};
use acl::Capability::{ReadJob, RegisterJob};
use api_core::routes::Requirement::Namespace;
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
};
