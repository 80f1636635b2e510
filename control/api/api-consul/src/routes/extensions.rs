//! The routes under `/v1/mesh/` that respond in Consul's JSON.

use crate::discovery;
use acl::Verb::Read;
use api_core::routes::Requirement::Service;
use api_core::routes::Section;
use api_core::sections;

pub static SECTIONS: &[Section] = sections! {
    "Service checks" on [Main] {
        GET "/v1/mesh/service/{name}/checks" => discovery::effective_checks, Service(Read),
            "Lists the checks of a service's instances and of their nodes, in the form of Consul's \
             `/v1/health/checks`. Takes `?namespace` and `?filter`.";
    }
};
