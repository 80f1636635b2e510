//! Validation of a group's egress policy.

use model::service::egress::KEY;
use model::validation::invalid;
use model::{GatewayKind, NetworkMode, Service, Task, TaskGroup, ValidationError};

/// Refuses a policy that could not be enforced for all of the group's tasks.
pub fn check(group: &TaskGroup) -> Result<(), ValidationError> {
    for service in group.all_services() {
        if let Some(of_canaries) = service.canary_meta.get(KEY)
            && service.meta.get(KEY) != Some(of_canaries)
        {
            return refuse(service, "cannot differ for canaries; set it in `meta` only");
        }
    }
    let Some(service) = group.all_services().find(|service| service.meta.contains_key(KEY)) else { return Ok(()) };
    let has_only_containers = group.default_containers().next().is_some() && group.tasks.iter().all(Task::is_container);
    if group.network_mode() != NetworkMode::Bridge && !has_only_containers {
        let reason =
            "requires network mode \"bridge\", or only containers in the default mode: it cannot be enforced otherwise";
        return refuse(service, reason);
    }
    if group.gateways().any(|(_, gateway)| gateway.kind == GatewayKind::Ingress) {
        return refuse(service, "cannot be combined with an ingress gateway, whose listeners name its destinations");
    }
    if let Some(task) = group.tasks.iter().find(|task| leaves_overlay(group, task)) {
        return refuse(service, &format!("cannot be enforced for task `{}`; remove its `network_mode`", task.name));
    }
    Ok(())
}

fn refuse(service: &Service, reason: &str) -> Result<(), ValidationError> {
    invalid(format!("service `{}`: {KEY} {reason}", service.name))
}

fn leaves_overlay(group: &TaskGroup, task: &Task) -> bool {
    task.network_mode().is_some_and(|mode| mode != "none")
        && group.default_containers().all(|one| one.name != task.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{EgressPolicy, Network};

    fn group(mode: NetworkMode, lists: &[Option<&str>]) -> TaskGroup {
        let service = |list: &Option<&str>| Service {
            meta: list.map(|list| (KEY.to_owned(), list.to_owned())).into_iter().collect(),
            ..Service::named("web", None)
        };
        let network = Some(Network::of(mode, Vec::new()));
        TaskGroup { services: lists.iter().map(service).collect(), network, ..TaskGroup::named("g") }
    }

    #[test]
    fn a_group_gets_what_any_of_its_services_lists() {
        let policy = |lists| group(NetworkMode::Bridge, lists).egress_policy("shop");
        assert_eq!(policy(&[None]), None);
        assert_eq!(policy(&[Some("db"), None, Some("api")]), EgressPolicy::parse("api, db", "shop").ok());
        assert_eq!(policy(&[Some("db, from a newer release")]), Some(EgressPolicy::default()));
    }

    #[test]
    fn a_policy_that_cannot_be_enforced_is_refused() {
        assert!(check(&group(NetworkMode::Bridge, &[Some("db")])).is_ok());
        assert!(check(&group(NetworkMode::Host, &[None])).is_ok());
        for mode in [NetworkMode::Host, NetworkMode::Cni, NetworkMode::None] {
            assert!(check(&group(mode, &[Some("db")])).is_err_and(|error| error.as_str().contains("bridge")));
        }
        let mut canary = group(NetworkMode::Bridge, &[None]);
        canary.services[0].canary_meta.insert(KEY.to_owned(), "db".to_owned());
        assert!(check(&canary).is_err_and(|error| error.as_str().contains("canaries")));
    }
}
