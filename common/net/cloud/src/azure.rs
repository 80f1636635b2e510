//! Azure: discovery of virtual machines by the tag of a network interface, or by scale set.

use crate::http::{ApiRequest, query};
use crate::{CloudError, PAGES_MAX, Variables};
use config::CloudQuery;
use serde_json::Value;
use std::net::IpAddr;

const METADATA: &str = "http://169.254.169.254";
const API: &str = "https://management.azure.com";
const LOGIN: &str = "https://login.microsoftonline.com";

/// Queries the instance metadata service.
pub(crate) async fn metadata(path: &str, variables: &Variables) -> Result<Value, CloudError> {
    let base = variables.get("AZURE_POD_IDENTITY_AUTHORITY_HOST").map_or(METADATA, |base| base.trim_end_matches('/'));
    ApiRequest::get(format!("{base}/metadata/{path}")).header("metadata", "true").json().await
}

pub async fn discover(selector: &CloudQuery, variables: &Variables) -> Result<Vec<IpAddr>, CloudError> {
    let endpoint = selector.get("endpoint").unwrap_or(API).trim_end_matches('/');
    let subscription = match setting(selector, variables, "subscription_id") {
        Some(id) => id,
        None => {
            let response = metadata("instance/compute?api-version=2019-06-04&format=json", variables).await?;
            response["subscriptionId"].as_str().unwrap_or_default().to_owned()
        }
    };
    let token = token(selector, variables, endpoint).await?;
    let (path, permission) = match selector.get("resource_group").zip(selector.get("vm_scale_set")) {
        Some((group, set)) => (
            format!(
                "resourceGroups/{group}/providers/Microsoft.Compute/virtualMachineScaleSets/{set}/networkInterfaces?api-version=2018-10-01"
            ),
            "Microsoft.Compute/virtualMachineScaleSets/*/read",
        ),
        None => (
            "providers/Microsoft.Network/networkInterfaces?api-version=2023-09-01".to_owned(),
            "Microsoft.Network/networkInterfaces/read",
        ),
    };
    let mut found = Vec::new();
    let mut url = format!("{endpoint}/subscriptions/{subscription}/{path}");
    for _ in 0..PAGES_MAX {
        let request = ApiRequest::get(url).header("authorization", format!("Bearer {token}"));
        let page = request.json().await.map_err(|error| error.with_permission_hint(permission))?;
        found.extend(addresses(&page, selector.get("tag_name").zip(selector.get("tag_value"))));
        match next_page(&page, endpoint) {
            Some(next) => url = next,
            None => break,
        }
    }
    Ok(found)
}

/// The next page's address. It is always at the endpoint, as nobody else may get the token; links may write its host in
/// another way, such as with `:443`.
fn next_page(page: &Value, endpoint: &str) -> Option<String> {
    let (_, place) = page["nextLink"].as_str()?.split_once("://")?;
    let (_, path) = place.split_once('/')?;
    Some(format!("{endpoint}/{path}"))
}

/// The private addresses of a page's interfaces, of all or of those with a tag.
fn addresses(page: &Value, tag: Option<(&str, &str)>) -> Vec<IpAddr> {
    let interfaces = page["value"].as_array().into_iter().flatten();
    let interfaces = interfaces.filter(|one| tag.is_none_or(|(name, value)| one["tags"][name] == value));
    let configurations =
        interfaces.flat_map(|one| one["properties"]["ipConfigurations"].as_array().into_iter().flatten());
    configurations.filter_map(|one| one["properties"]["privateIPAddress"].as_str()?.parse().ok()).collect()
}

/// A value from the query, or else from the environment.
fn setting(selector: &CloudQuery, variables: &Variables, key: &str) -> Option<String> {
    let variable = match key {
        "secret_access_key" => "ARM_CLIENT_SECRET".to_owned(),
        key => format!("ARM_{}", key.to_uppercase()),
    };
    selector.get(key).map(str::to_owned).or_else(|| variables.get(&variable).filter(|value| !value.is_empty()).cloned())
}

/// A token for an application with a secret, or for the machine's own identity.
async fn token(selector: &CloudQuery, variables: &Variables, endpoint: &str) -> Result<String, CloudError> {
    let own = |key| setting(selector, variables, key);
    let client = own("client_id");
    let response = match (own("tenant_id"), &client, own("secret_access_key")) {
        (Some(tenant), Some(client), Some(secret)) => {
            let login = variables.get("AZURE_AUTHORITY_HOST").map_or(LOGIN, |host| host.trim_end_matches('/'));
            let fields = [
                ("grant_type", "client_credentials"),
                ("client_id", client),
                ("client_secret", &secret),
                ("scope", &format!("{endpoint}/.default")),
            ];
            ApiRequest::post(format!("{login}/{tenant}/oauth2/v2.0/token"), &fields).json().await?
        }
        (_, _, Some(_)) => {
            let advice = "secret_access_key needs tenant_id and client_id; set them, or remove the secret";
            return Err(CloudError::Config(advice.to_owned()));
        }
        (_, _, None) => {
            let resource = format!("{endpoint}/");
            let mut fields = vec![("api-version", "2018-02-01"), ("resource", resource.as_str())];
            fields.extend(client.as_deref().map(|client| ("client_id", client)));
            let path = format!("identity/oauth2/token?{}", query(fields.into_iter()));
            metadata(&path, variables).await.map_err(|error| {
                let hint =
                    "assign a managed identity to this machine, or set tenant_id, client_id and secret_access_key";
                CloudError::Config(format!("{error}; {hint}"))
            })?
        }
    };
    let token = response["access_token"].as_str().map(str::to_owned);
    token.ok_or_else(|| CloudError::Config("Azure returned no access token".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn interfaces_are_chosen_by_tag() {
        let interface = |address: &str, value: &str| json!({ "tags": { "role": value }, "properties": { "ipConfigurations": [{ "properties": { "privateIPAddress": address } }] } });
        let page = json!({ "value": [interface("10.1.0.4", "server"), interface("10.1.0.5", "agent"), json!({})] });
        assert_eq!(addresses(&page, Some(("role", "server"))), ["10.1.0.4".parse::<IpAddr>().unwrap()]);
        assert_eq!(addresses(&page, None).len(), 2);
    }

    #[test]
    fn next_pages_are_fetched_from_the_same_host() {
        let next = |link: &str| next_page(&json!({ "nextLink": link }), API);
        let expected = Some(format!("{API}/subscriptions/a?$skipToken=b"));
        assert_eq!(next("https://management.azure.com:443/subscriptions/a?$skipToken=b"), expected);
        assert_eq!(next("https://elsewhere.example/subscriptions/a?$skipToken=b"), expected);
        assert_eq!((next(""), next_page(&json!({}), API)), (None, None));
    }
}
