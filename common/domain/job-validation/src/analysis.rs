//! Validation of `update { analysis { … } }`: its settings, and that the group's canaries can get traffic.

use model::validation::{Rule, invalid};
use model::{AnalysisPolicy, Percent, Service, TaskGroup, ValidationError};

pub fn percent(text: &str) -> Result<Percent, ValidationError> {
    Percent::parse(text).ok_or_else(|| {
        ValidationError::new(format!("invalid percentage `{text}`: expected one such as \"5%\" or \"0.25%\""))
    })
}

pub fn analysis(policy: &AnalysisPolicy) -> Rule {
    if !AnalysisPolicy::WINDOWS.contains(&policy.window) {
        return invalid(format!("window must be between 20s and 30m, not {:?}", policy.window));
    }
    if policy.max_error_rate_increase > Percent::whole(100) {
        return invalid(format!(
            "max_error_rate_increase must be at most 100%, not {}",
            policy.max_error_rate_increase
        ));
    }
    Ok(())
}

/// Refuses an analysis that would wait for ever, because nothing that is measured can reach the group's canaries.
pub(super) fn canaries_get_traffic(group: &TaskGroup) -> Rule {
    let Some(update) = group.update.filter(|update| update.analysis.is_some()) else { return Ok(()) };
    if update.canary == 0 {
        return invalid(
            "`analysis` requires canary and max_parallel to be greater than 0; set them, or move the block to the \
             `update` of the groups that have canaries",
        );
    }
    let services = group.all_services().filter(|service| service.port_label.is_some());
    let obstacles: Option<Vec<String>> = services.map(obstacle).collect();
    match obstacles.as_deref() {
        None => Ok(()),
        Some([]) => invalid(
            "`analysis` requires a `service` with a `port`, whose traffic it compares; add one, or move the block to \
             the `update` of the groups that have one",
        ),
        Some([first, ..]) => invalid(format!("`analysis` needs traffic to the canaries, but {first}")),
    }
}

/// Why the service's measured traffic cannot reach canaries, if it cannot. Only the ingress and the service mesh see
/// requests.
fn obstacle(service: &Service) -> Option<String> {
    let is_http_route = |tag: &String| tag.starts_with("urlprefix-") && !tag.starts_with("urlprefix-:");
    let loses_routes = service.tags.iter().any(is_http_route)
        && service.canary_tags.as_ref().is_some_and(|tags| !tags.iter().any(is_http_route));
    let name = &service.name;
    if service.weights.passing == 0 {
        Some(format!("service `{name}` has the weight 0; raise `weights.passing`"))
    } else if loses_routes && service.connect.is_none() {
        Some(format!(
            "the canary_tags of service `{name}` have no `urlprefix-` tag; repeat the route there, with `weight=0.1` \
             for a tenth of its requests"
        ))
    } else {
        None
    }
}
