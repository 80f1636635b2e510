//! `/v1/agent/connect/authorize`: a native service asks whether intentions allow the client whose certificate it has
//! verified.

use super::own_service;
use api_core::request::AppState;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, write_json};
use axum::extract::State;
use catalog::Catalog;
use consul_api::{Authorization, AuthorizeRequest};
use model::service::connect::ANY;
use model::{ServiceIdentity, namespace};

/// Answers from this server's state without asking the leader, because it is asked for every connection.
pub(crate) async fn authorize(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let invalid = |reason: &str| HttpError::bad_request(format!("Bad request: {reason}"));
    let request: AuthorizeRequest =
        read_body(&body).map_err(|error| invalid(&format!("Request decode failed: {}", error.text())))?;
    if request.target.is_empty() {
        return Err(invalid("Target service must be specified"));
    }
    let client = ServiceIdentity::parse(&request.client_cert_uri).ok_or_else(|| {
        invalid("ClientCertURI not a valid Connect identifier; send the spiffe:// URI of the client's certificate")
    })?;

    let catalog = state.snapshot();
    let target = own_service(&catalog, &options, &request.target)?;
    let allows_by_default = !state.acl_enforcement().consul.denies_by_default();
    write_json(&state, &options, catalog.index(), &decide(&catalog, &client.service_key(), &target, allows_by_default))
}

/// In audit mode, intentions deny nothing, unless denials are kept.
fn decide(catalog: &Catalog, source: &str, destination: &str, allows_by_default: bool) -> Authorization {
    let verdict = by_intentions(catalog, source, destination, allows_by_default);
    let settings = catalog.mesh().settings();
    if verdict.authorized || settings.audit_keeps_denials || settings.audit.of_service(destination) != Some(true) {
        return verdict;
    }
    Authorization { authorized: true, reason: format!("Allowed by audit mode only. {}", verdict.reason) }
}

/// An intention with rules for requests denies, as nothing here sees them.
fn by_intentions(catalog: &Catalog, source: &str, destination: &str, allows_by_default: bool) -> Authorization {
    let by_precedence = [(source, destination), (ANY, destination), (source, ANY), (ANY, ANY)];
    let Some(intention) = by_precedence.into_iter().find_map(|(from, to)| catalog.mesh().intention(from, to)) else {
        let reason = format!(
            "No intention matches; access is {} by default",
            if allows_by_default { "allowed" } else { "denied" }
        );
        return Authorization { authorized: allows_by_default, reason };
    };

    let side = |key: &str| {
        let (namespace, name) = namespace::split(key);
        format!("{namespace}/{name}")
    };
    let reason = format!(
        "Matched {}intention: {} {} => {} (Precedence: {})",
        if intention.permissions().is_some() { "L7 " } else { "" },
        if intention.allow { "ALLOW" } else { "DENY" },
        side(&intention.source),
        side(&intention.destination),
        intention.precedence(),
    );
    Authorization { authorized: intention.allow, reason }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::{CatalogImage, MeshSettings, MeshState};
    use model::MeshScope;
    use std::sync::Arc;

    #[test]
    fn audit_mode_denies_nothing_to_its_services_unless_denials_are_kept() {
        for audit_keeps_denials in [false, true] {
            let audit = [(MeshScope::Service("db".to_owned()), true)].into_iter().collect();
            let settings = Arc::new(MeshSettings { audit, audit_keeps_denials, ..MeshSettings::default() });
            let mesh = MeshState { settings, ..MeshState::default() };
            let catalog = Catalog::from_image(CatalogImage { mesh, ..CatalogImage::default() });
            assert_eq!(
                ["db", "api"].map(|to| decide(&catalog, "web", to, false).authorized),
                [!audit_keeps_denials, false]
            );
        }
    }
}
