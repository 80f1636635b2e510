//! `/v1/connect/ca`: the cluster's certificate authorities as Consul shows its own, and signing for agents.

use super::own_service;
use crate::params::ConsulParams;
use api_core::request::AppState;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::origin::ForwardedBy;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, with_index, write_json};
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use catalog::Catalog;
use cluster_state::Table;
use consul_api::{CaConfiguration, CaRoot, CaRoots, LeafRequest, SignedLeaf, colon_hex};
use pki::{CertificateDetails, certificate_pem};
use serde_json::{Map, Value, json};
use server::auth::acl::Principal;
use server::auth::ca::CaError;
use server::auth::connect::trust_domain;
use server::auth::leaf;
use server::{NodeApi, ServerState};
use std::time::{Duration, SystemTime};

const PROVIDER: &str = "consul";
const KEY_TYPE: &str = "ec";
const KEY_BITS: u32 = 256;
/// Consul's ids of roots are as long as a SHA-1 digest.
const ROOT_ID_BYTES: usize = 20;

pub(crate) async fn roots(State(state): AppState, ConsulParams { options, .. }: ConsulParams) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[Table::Cluster]).await?;
    let roots = to_roots(&catalog)?;
    let index = catalog.table_index(Table::Cluster);
    if !options.is_true("pem") {
        return write_json(&state, &options, index, &roots);
    }

    let of_root = |root: CaRoot| [root.root_cert].into_iter().chain(root.intermediate_certs.into_iter().flatten());
    let pem: String = roots.roots.into_iter().flat_map(of_root).collect();
    Ok(with_index(([(header::CONTENT_TYPE, "application/pem-certificate-chain")], pem).into_response(), index))
}

/// The authority that signs, and during a rotation the next or the previous one. After a recovery, also the lost cluster's.
fn to_roots(catalog: &Catalog) -> Result<CaRoots, HttpError> {
    let trust_domain = trust_domain(catalog);
    let index = catalog.table_index(Table::Cluster).0;
    let mut roots = Vec::new();
    for (position, authority) in catalog.cluster().service_authorities().enumerate() {
        let der = &authority.certificate_der;
        let details =
            CertificateDetails::of(der).map_err(|error| HttpError::internal(format!("invalid CA: {error}")))?;
        // The first authority is the one that signs. The cross-signed certificate links it to the previous one.
        let cross = catalog.cluster().cross_certificate_der().filter(|_| position == 0);
        roots.push(CaRoot {
            id: colon_hex(&pki::sha256(der)[..ROOT_ID_BYTES]),
            name: details.common_name,
            // The lowest 48 bits, which every JSON parser reads exactly.
            serial_number: details.serial_number.iter().fold(0, |low, byte| (low << 8 | u64::from(*byte)) % (1 << 48)),
            signing_key_id: colon_hex(&details.key_id),
            external_trust_domain: trust_domain.split('.').next().unwrap_or_default().to_owned(),
            not_before: rfc3339(details.not_before),
            not_after: rfc3339(details.not_after),
            root_cert: certificate_pem(der),
            intermediate_certs: cross.map(|der| vec![certificate_pem(der)]),
            active: position == 0,
            private_key_type: KEY_TYPE.to_owned(),
            private_key_bits: KEY_BITS,
            create_index: index,
            modify_index: index,
        });
    }

    let active_root_id = roots.first().map(|root| root.id.clone()).unwrap_or_default();
    Ok(CaRoots { active_root_id, trust_domain, roots })
}

fn rfc3339(at: SystemTime) -> String {
    jiff::Timestamp::try_from(at).unwrap_or_default().to_string()
}

pub(crate) async fn configuration(State(state): AppState, ConsulParams { options, .. }: ConsulParams) -> ApiResult {
    let index = options.wait_for_tables(&state, &[Table::Cluster]).await?.table_index(Table::Cluster);
    let configuration = CaConfiguration {
        provider: PROVIDER.to_owned(),
        config: settings(state.pki().leaf_validity()),
        create_index: index.0,
        modify_index: index.0,
        ..CaConfiguration::default()
    };
    write_json(&state, &options, index, &configuration)
}

fn settings(leaf_validity: Duration) -> Map<String, Value> {
    let ttl = match leaf_validity.as_secs() {
        seconds if seconds % 3600 == 0 => format!("{}h", seconds / 3600),
        seconds => format!("{seconds}s"),
    };
    let pairs = [("LeafCertTTL", json!(ttl)), ("PrivateKeyType", json!(KEY_TYPE)), ("PrivateKeyBits", json!(KEY_BITS))];
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

/// The same authority signs the certificates of servers and nodes, so this route cannot change it. It accepts what is
/// already in effect, for tools that write back what they have read.
pub(crate) async fn set_configuration(State(state): AppState, body: RequestBody) -> ApiResult {
    match first_change(&read_body(&body)?, state.pki().leaf_validity()) {
        None => Ok(StatusCode::OK.into_response()),
        Some(field) => Err(HttpError::not_implemented(format!(
            "changing {field} of the CA is not supported: the mesh uses the cluster's own CA; replace it with \
             `meshctl operator ca rotate`"
        ))),
    }
}

fn first_change(request: &CaConfiguration, leaf_validity: Duration) -> Option<String> {
    if request.provider != PROVIDER {
        return Some("Provider".to_owned());
    }
    let current = settings(leaf_validity);
    let is_current = |key: &str, value: &Value| match (key, value.as_str()) {
        ("LeafCertTTL", Some(text)) => http_util::parse_duration(text) == Some(leaf_validity),
        _ => current.get(key) == Some(value),
    };
    request.config.iter().find(|(key, value)| !is_current(key, value)).map(|(key, _)| format!("Config.{key}"))
}

/// Signs the key that an agent has made for a caller of `/v1/agent/connect/ca/leaf`.
pub(crate) async fn sign(
    State(state): AppState,
    Path(name): Path<String>,
    forwarded_by: Option<Extension<ForwardedBy>>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: LeafRequest = read_body(&body)?;
    state.read_barrier().await?;
    let catalog = state.snapshot();

    // Only an agent may ask, and only for a caller that may act as the service.
    let node = forwarded_by.and_then(|Extension(ForwardedBy(id))| catalog.nodes().get(id));
    let node = node.ok_or_else(|| HttpError::forbidden("Permission denied: ask an agent of this cluster"))?;
    check_without_acls(&state, &options, &name)?;
    let key = own_service(&catalog, &options, &name)?;

    // A request without a CSR only checks the caller's permission, and gets no certificate.
    let identity = leaf::identity(&catalog, &key, node.consul_datacenter());
    let identity = identity.map_err(|error| HttpError::bad_request(error.to_string()))?;
    let cert_pem = match request.csr {
        None => String::new(),
        Some(csr) => state.pki().sign_service(&csr, &identity).await.map_err(|error| match error {
            CaError::Sign(error) => HttpError::bad_request(error.to_string()),
            other => HttpError::internal(format!("failed to sign a certificate for `{key}`: {other}")),
        })?,
    };
    write_json(&state, &options, catalog.index(), &SignedLeaf { cert_pem })
}

/// Without ACLs, nothing tells a node's callers apart. They get any identity only if they could also get it by
/// submitting a job.
fn check_without_acls(state: &ServerState, options: &QueryOptions, name: &str) -> Result<(), HttpError> {
    if options.caller.principal != Principal::Unrestricted || state.node_api() == NodeApi::Everything {
        return Ok(());
    }
    Err(HttpError::forbidden(format!(
        "Permission denied: without ACLs, only tasks of the native service `{name}` get its certificate; send the \
         task's CONSUL_HTTP_TOKEN, enable ACLs, or start the servers with `-node-api everything`"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_configuration_in_effect_is_accepted() {
        let day = Duration::from_secs(24 * 3600);
        let change = |request: Value| first_change(&serde_json::from_value(request).unwrap(), day);
        assert_eq!(change(json!({ "Provider": "consul", "Config": settings(day) })), None);
        assert_eq!(change(json!({ "Provider": "consul", "Config": { "LeafCertTTL": "24h0m0s" } })), None);
        assert_eq!(change(json!({ "Provider": "vault" })).as_deref(), Some("Provider"));
        for key in ["LeafCertTTL", "RootCert"] {
            assert_eq!(change(json!({ "Provider": "consul", "Config": { key: "1h" } })), Some(format!("Config.{key}")));
        }
    }
}
