//! Machines of Azure whose network interfaces have a tag, or that belong to a scale set.

use crate::http::{Question, query};
use crate::{CloudError, PAGES_MAX, Variables};
use serde_json::Value;
use settings::CloudQuery;
use std::net::IpAddr;

const METADATA: &str = "http://169.254.169.254";
const API: &str = "https://management.azure.com";
const LOGIN: &str = "https://login.microsoftonline.com";

/// Asks the metadata service about this machine.
pub(crate) async fn metadata(path: &str, variables: &Variables) -> Result<Value, CloudError> {
    let base = variables.get("AZURE_POD_IDENTITY_AUTHORITY_HOST").map_or(METADATA, |base| base.trim_end_matches('/'));
    Question::get(format!("{base}/metadata/{path}")).with("metadata", "true").ask_json().await
}

pub async fn machines(asked: &CloudQuery, variables: &Variables) -> Result<Vec<IpAddr>, CloudError> {
    let endpoint = asked.get("endpoint").unwrap_or(API).trim_end_matches('/');
    let subscription = match given(asked, variables, "subscription_id") {
        Some(id) => id,
        None => {
            let told = metadata("instance/compute?api-version=2019-06-04&format=json", variables).await?;
            told["subscriptionId"].as_str().unwrap_or_default().to_owned()
        }
    };
    let token = token(asked, variables, endpoint).await?;
    let (path, permission) = match asked.get("resource_group").zip(asked.get("vm_scale_set")) {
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
    let (mut found, mut url) = (Vec::new(), format!("{endpoint}/subscriptions/{subscription}/{path}"));
    for _ in 0..PAGES_MAX {
        let question = Question::get(url).with("authorization", format!("Bearer {token}"));
        let page = question.ask_json().await.map_err(|error| error.needing(permission))?;
        found.extend(addresses(&page, asked.get("tag_name").zip(asked.get("tag_value"))));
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

/// What the query says, or else the environment.
fn given(asked: &CloudQuery, variables: &Variables, key: &str) -> Option<String> {
    let variable = match key {
        "secret_access_key" => "ARM_CLIENT_SECRET".to_owned(),
        key => format!("ARM_{}", key.to_uppercase()),
    };
    asked.get(key).map(str::to_owned).or_else(|| variables.get(&variable).filter(|value| !value.is_empty()).cloned())
}

/// A token for an application with a secret, or for the machine's own identity.
async fn token(asked: &CloudQuery, variables: &Variables, endpoint: &str) -> Result<String, CloudError> {
    let own = |key| given(asked, variables, key);
    let client = own("client_id");
    let answer = match (own("tenant_id"), &client, own("secret_access_key")) {
        (Some(tenant), Some(client), Some(secret)) => {
            let login = variables.get("AZURE_AUTHORITY_HOST").map_or(LOGIN, |host| host.trim_end_matches('/'));
            let fields = [
                ("grant_type", "client_credentials"),
                ("client_id", client),
                ("client_secret", &secret),
                ("scope", &format!("{endpoint}/.default")),
            ];
            Question::post(format!("{login}/{tenant}/oauth2/v2.0/token"), &fields).ask_json().await?
        }
        (_, _, Some(_)) => {
            let advice = "secret_access_key needs tenant_id and client_id; set them, or remove the secret";
            return Err(CloudError::Advice(advice.to_owned()));
        }
        (_, _, None) => {
            let resource = format!("{endpoint}/");
            let mut fields = vec![("api-version", "2018-02-01"), ("resource", resource.as_str())];
            fields.extend(client.as_deref().map(|client| ("client_id", client)));
            let path = format!("identity/oauth2/token?{}", query(fields.into_iter()));
            metadata(&path, variables).await.map_err(|error| {
                let way = "give this machine an identity, or set tenant_id, client_id and secret_access_key";
                CloudError::Advice(format!("{error}; {way}"))
            })?
        }
    };
    let token = answer["access_token"].as_str().map(str::to_owned);
    token.ok_or_else(|| CloudError::Advice("Azure gives no token".to_owned()))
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
    fn further_pages_are_asked_of_the_same_host() {
        let next = |link: &str| next_page(&json!({ "nextLink": link }), API);
        let expected = Some(format!("{API}/subscriptions/a?$skipToken=b"));
        assert_eq!(next("https://management.azure.com:443/subscriptions/a?$skipToken=b"), expected);
        assert_eq!(next("https://elsewhere.example/subscriptions/a?$skipToken=b"), expected);
        assert_eq!((next(""), next_page(&json!({}), API)), (None, None));
    }
}
