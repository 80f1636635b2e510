//! Google Compute Engine: discovery of instances by network tag or label, and tokens of service accounts.

use crate::http::{ApiRequest, query};
use crate::{CloudError, PAGES_MAX, Variables};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use config::CloudQuery;
use regex::Regex;
use ring::rand::SystemRandom;
use ring::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};
use std::net::IpAddr;
use time::OffsetDateTime;

const METADATA: &str = "169.254.169.254";
const API: &str = "https://compute.googleapis.com";
const SCOPE: &str = "https://www.googleapis.com/auth/compute.readonly";
pub(crate) const STORAGE_SCOPE: &str = "https://www.googleapis.com/auth/devstorage.read_only";
const PERMISSION: &str = "compute.instances.list, and the scope compute-ro,";

/// Queries the metadata service about this instance or its project.
pub(crate) async fn metadata(path: &str, variables: &Variables) -> Result<String, CloudError> {
    let host = variables.get("GCE_METADATA_HOST").map_or(METADATA, String::as_str);
    let request = ApiRequest::get(format!("http://{host}/computeMetadata/v1/{path}"));
    Ok(request.header("metadata-flavor", "Google").text().await?.trim().to_owned())
}

pub async fn discover(selector: &CloudQuery, variables: &Variables) -> Result<Vec<IpAddr>, CloudError> {
    let project = match selector.get("project_name") {
        Some(name) => name.to_owned(),
        None => metadata("project/project-id", variables).await?,
    };
    let zones = Regex::new(&format!("^(?:{})$", selector.get("zone_pattern").unwrap_or(".*")));
    let zones =
        zones.map_err(|_| CloudError::Config("invalid zone_pattern: expected a regular expression".to_owned()))?;
    let token = token(selector.get("credentials_file"), SCOPE, variables).await?;
    let endpoint = selector.get("endpoint").unwrap_or(API).trim_end_matches('/');
    let mut found = Vec::new();
    let mut next = String::new();
    for _ in 0..PAGES_MAX {
        let fields = "nextPageToken,items/*/instances(status,labels,tags/items,networkInterfaces/networkIP)";
        let mut parts = vec![("fields", fields), ("maxResults", "500"), ("returnPartialSuccess", "true")];
        parts.extend(Some(("pageToken", next.as_str())).filter(|(_, next)| !next.is_empty()));
        let url = format!("{endpoint}/compute/v1/projects/{project}/aggregated/instances?{}", query(parts.into_iter()));
        let request = ApiRequest::get(url).header("authorization", format!("Bearer {token}"));
        let page = request.json().await.map_err(|error| error.with_permission_hint(PERMISSION))?;
        found.extend(matching(&page, selector, &zones));
        next = page["nextPageToken"].as_str().unwrap_or_default().to_owned();
        if next.is_empty() {
            break;
        }
    }
    Ok(found)
}

/// The first address of each running machine that has the query's tag and label, in matching zones.
fn matching(page: &Value, selector: &CloudQuery, zones: &Regex) -> Vec<IpAddr> {
    let zones = page["items"]
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(zone, _)| zones.is_match(zone.rsplit('/').next().unwrap_or_default()));
    let machines = zones.flat_map(|(_, zone)| zone["instances"].as_array().into_iter().flatten());
    let machines = machines.filter(|machine| {
        let tags = machine["tags"]["items"].as_array();
        let label = selector.get("label_key").zip(selector.get("label_value"));
        machine["status"] == "RUNNING"
            && selector.get("tag_value").is_none_or(|tag| tags.into_iter().flatten().any(|known| known == tag))
            && label.is_none_or(|(key, value)| machine["labels"][key] == value)
    });
    machines.filter_map(|machine| machine["networkInterfaces"][0]["networkIP"].as_str()?.parse().ok()).collect()
}

/// A token for the service account in a file, or for the one that the machine has.
pub(crate) async fn token(file: Option<&str>, scope: &str, variables: &Variables) -> Result<String, CloudError> {
    let named = variables.get("GOOGLE_APPLICATION_CREDENTIALS").filter(|file| !file.is_empty());
    let response = match file.or(named.map(String::as_str)) {
        Some(file) => {
            let invalid =
                |reason: String| CloudError::Config(format!("failed to load credentials from {file}: {reason}"));
            let text = std::fs::File::open(file).and_then(usertext::encoding::read);
            let text = text.map_err(|error| invalid(error.to_string()))?;
            let account: Value = serde_json::from_str(&text).map_err(|error| invalid(error.to_string()))?;
            let assertion = signed_assertion(&account, scope, OffsetDateTime::now_utc().unix_timestamp())
                .map_err(|error| invalid(error.to_string()))?;
            let kind = "urn:ietf:params:oauth:grant-type:jwt-bearer";
            let url = account["token_uri"].as_str().unwrap_or("https://oauth2.googleapis.com/token");
            ApiRequest::post(url, &[("grant_type", kind), ("assertion", &assertion)]).json().await?
        }
        None => {
            let text = metadata("instance/service-accounts/default/token", variables).await;
            let text = text.map_err(|error| {
                CloudError::Config(format!(
                    "{error}; attach a service account to this instance, or set credentials_file"
                ))
            })?;
            serde_json::from_str(&text).unwrap_or_default()
        }
    };
    let token = response["access_token"].as_str().map(str::to_owned);
    token.ok_or_else(|| CloudError::Config("Google returned no access token for the service account".to_owned()))
}

#[derive(Debug, thiserror::Error)]
enum ServiceAccountError {
    #[error("not a service account key: it has no `{0}`")]
    MissingField(&'static str),
    #[error("invalid private key: {0}")]
    Pem(rustls::pki_types::pem::Error),
    #[error("invalid private key: {0}")]
    Key(ring::error::KeyRejected),
    #[error("failed to sign with the private key")]
    Sign,
}

/// The JWT that a service account exchanges for an access token (RFC 7523).
fn signed_assertion(account: &Value, scope: &str, now: i64) -> Result<String, ServiceAccountError> {
    const VALID_S: i64 = 600;
    let field = |name: &'static str| account[name].as_str().ok_or(ServiceAccountError::MissingField(name));
    let key = PrivatePkcs8KeyDer::from_pem_slice(field("private_key")?.as_bytes()).map_err(ServiceAccountError::Pem)?;
    let key = RsaKeyPair::from_pkcs8(key.secret_pkcs8_der()).map_err(ServiceAccountError::Key)?;
    let claims = json!({
        "iss": field("client_email")?,
        "scope": scope,
        "aud": field("token_uri")?,
        "iat": now,
        "exp": now + VALID_S,
    });
    let parts = [json!({ "alg": "RS256", "typ": "JWT" }), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
    let signed = parts.join(".");
    let mut signature = vec![0; key.public().modulus_len()];
    let result = key.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), signed.as_bytes(), &mut signature);
    result.map_err(|_| ServiceAccountError::Sign)?;
    Ok(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_are_chosen_by_tag_zone_and_state() {
        let machine = |address: &str, tag: &str, status: &str| json!({ "status": status, "tags": { "items": ["a", tag] }, "networkInterfaces": [{ "networkIP": address }] });
        let first = [machine("10.0.0.1", "mesh", "RUNNING"), machine("10.0.0.2", "mesh", "TERMINATED")];
        let page = json!({ "items": {
            "zones/europe-west1-b": { "instances": first },
            "zones/europe-west1-c": { "instances": [machine("10.0.0.3", "other", "RUNNING"), json!({})] },
            "zones/us-east1-b": { "instances": [machine("10.0.0.4", "mesh", "RUNNING")] },
            "zones/us-east1-c": {},
        }});
        let selector = CloudQuery::parse("provider=gce tag_value=mesh").unwrap();
        let found = |zones: &str| matching(&page, &selector, &Regex::new(zones).unwrap());
        assert_eq!(found("^(?:europe-.*)$"), ["10.0.0.1".parse::<IpAddr>().unwrap()]);
        assert_eq!(found(".*").len(), 2);
    }

    #[test]
    fn other_files_are_no_service_account() {
        let error =
            signed_assertion(&json!({ "type": "authorized_user" }), SCOPE, 0).expect_err("rejected").to_string();
        assert!(error.contains("it has no `private_key`"), "{error}");
    }

    #[test]
    fn a_label_and_a_tag_must_both_match() {
        let machine = |address: &str, role: &str, tag: &str| {
            let interfaces = json!([{ "networkIP": address }]);
            json!({ "status": "RUNNING", "labels": { "role": role }, "tags": { "items": [tag] }, "networkInterfaces": interfaces })
        };
        let machines = [machine("10.0.0.1", "s", "a"), machine("10.0.0.2", "s", "b"), machine("10.0.0.3", "c", "b")];
        let page = json!({ "items": { "zones/z": { "instances": machines } } });
        let found = |more: &str| {
            let selector = CloudQuery::parse(&format!("provider=gce label_key=role label_value=s {more}")).unwrap();
            matching(&page, &selector, &Regex::new("").unwrap()).iter().map(IpAddr::to_string).collect::<Vec<_>>()
        };
        assert_eq!(found(""), ["10.0.0.1", "10.0.0.2"]);
        assert_eq!(found("tag_value=b"), ["10.0.0.2"]);
    }
}
