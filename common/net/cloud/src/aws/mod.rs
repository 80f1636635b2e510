//! AWS: discovery of EC2 instances by tag. Credentials and region are found as the AWS SDKs find them.

pub(crate) mod autoscaling;
pub(crate) mod client;
pub(crate) mod ecr;
pub(crate) mod listener;
pub(crate) mod profile;
pub(crate) mod s3;
pub(crate) mod secrets_manager;
pub(crate) mod sigv4;

use crate::aws::client::Service;
use crate::aws::profile::{Chain, Profiles, Role, Source};
use crate::aws::sigv4::AwsCredentials;
use crate::http::{ApiRequest, query};
use crate::{CloudError, PAGES_MAX, Variables};
use config::CloudQuery;
use roxmltree::{Document, Node};
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::IpAddr;

const METADATA: &str = "http://169.254.169.254";
/// Where ECS containers get their credentials.
const ECS_CREDENTIALS: &str = "http://169.254.170.2";
const PERMISSION: &str = "ec2:DescribeInstances";

/// A session with the instance metadata service (IMDSv2).
pub(crate) struct Metadata {
    base: String,
    token: String,
}

impl Metadata {
    pub async fn open(variables: &Variables) -> Result<Self, CloudError> {
        let base =
            variables.get("AWS_EC2_METADATA_SERVICE_ENDPOINT").map_or(METADATA, |base| base.trim_end_matches('/'));
        let request = ApiRequest { method: "PUT", ..ApiRequest::get(format!("{base}/latest/api/token")) };
        let token = request.header("x-aws-ec2-metadata-token-ttl-seconds", "60").text().await?;
        Ok(Self { base: base.to_owned(), token: token.trim().to_owned() })
    }

    /// The value of a key; `None` if this machine has none.
    pub async fn get(&self, key: &str) -> Result<Option<String>, CloudError> {
        let request = ApiRequest::get(format!("{}/latest/meta-data/{key}", self.base));
        match request.header("x-aws-ec2-metadata-token", &self.token).text().await {
            Ok(text) => Ok(Some(text.trim().to_owned())),
            Err(CloudError::Status { status: 404, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

pub async fn discover(selector: &CloudQuery, variables: &Variables) -> Result<Vec<IpAddr>, CloudError> {
    let region = match selector.get("region") {
        Some(region) => region.to_owned(),
        None => default_region(variables, "set region=… in the query").await?,
    };
    let credentials = query_credentials(selector, variables, region).await?;
    let endpoint =
        selector.get("endpoint").map_or_else(|| Service::EC2.endpoint(variables, &credentials.region), str::to_owned);
    let kind = selector.get("addr_type").unwrap_or("private_v4");
    let mut found = Vec::new();
    let mut next = None;
    for _ in 0..PAGES_MAX {
        let text = describe(&endpoint, &credentials, selector, next.as_deref())
            .await
            .map_err(|error| error.with_permission_hint(PERMISSION))?;
        let page = Page::parse(&text, kind).map_err(|error| CloudError::Unreachable {
            host: endpoint.clone(),
            reason: format!("invalid XML in the response: {error}"),
        })?;
        found.extend(page.addresses);
        next = page.next;
        if next.is_none() {
            break;
        }
    }
    Ok(found)
}

async fn describe(
    endpoint: &str,
    credentials: &AwsCredentials,
    selector: &CloudQuery,
    next: Option<&str>,
) -> Result<String, CloudError> {
    let tag = format!("tag:{}", selector.get("tag_key").unwrap_or_default());
    // Signatures need the names in order.
    let mut fields = BTreeMap::from([
        ("Action", "DescribeInstances"),
        ("Filter.1.Name", tag.as_str()),
        ("Filter.1.Value.1", selector.get("tag_value").unwrap_or_default()),
        ("Filter.2.Name", "instance-state-name"),
        ("Filter.2.Value.1", "running"),
        ("MaxResults", "1000"),
        ("Version", "2016-11-15"),
    ]);
    fields.extend(next.map(|next| ("NextToken", next)));
    signed_get(Service::EC2, endpoint, credentials, fields).await
}

async fn signed_get(
    service: Service,
    endpoint: &str,
    credentials: &AwsCredentials,
    fields: BTreeMap<&str, &str>,
) -> Result<String, CloudError> {
    let url = format!("{}/?{}", endpoint.trim_end_matches('/'), query(fields.into_iter()));
    service.call(credentials, ApiRequest::get(url)).await
}

/// The region of the environment, the profile or the machine. `remedy` says how to set one.
pub(crate) async fn default_region(variables: &Variables, remedy: &str) -> Result<String, CloudError> {
    if let Some(region) = ["AWS_REGION", "AWS_DEFAULT_REGION"].iter().find_map(|name| variable(variables, name)) {
        return Ok(region);
    }
    if let Some(region) = Profiles::load(variables)?.region() {
        return Ok(region.to_owned());
    }
    let found = async { Metadata::open(variables).await?.get("placement/region").await };
    let unknown =
        |reason: String| CloudError::Config(format!("failed to determine the AWS region; {remedy} ({reason})"));
    found
        .await
        .map_err(|error| unknown(error.to_string()))?
        .ok_or_else(|| unknown("the metadata service has none".to_owned()))
}

/// The credentials in the query, or this machine's own.
async fn query_credentials(
    selector: &CloudQuery,
    variables: &Variables,
    region: String,
) -> Result<AwsCredentials, CloudError> {
    let own = |key: &str| selector.get(key).map(str::to_owned);
    if let Some((key, secret)) = own("access_key_id").zip(own("secret_access_key")) {
        return Ok(AwsCredentials { key, secret, token: own("session_token"), region });
    }
    default_credentials(variables, region, PERMISSION).await
}

/// The default provider chain: environment, web identity, profile, container, instance. Errors name the `permission`
/// that the credentials need.
pub async fn default_credentials(
    variables: &Variables,
    region: String,
    permission: &str,
) -> Result<AwsCredentials, CloudError> {
    if let Some(credentials) = from_environment(variables, &region) {
        return Ok(credentials);
    }
    let variable = |name: &str| variable(variables, name);
    if let Some((file, arn)) = variable("AWS_WEB_IDENTITY_TOKEN_FILE").zip(variable("AWS_ROLE_ARN")) {
        let role = Role { arn, session_name: variable("AWS_ROLE_SESSION_NAME"), external_id: None };
        return from_web_identity(&read_token_file(&file)?, &role, variables, region).await;
    }
    if let Some(chain) = Profiles::load(variables)?.chain()? {
        return from_profile(chain, variables, region).await;
    }
    match from_container(variables, &region).await? {
        Some(credentials) => Ok(credentials),
        None => from_instance(variables, region, permission).await,
    }
}

pub(crate) fn variable(variables: &Variables, name: &str) -> Option<String> {
    variables.get(name).filter(|value| !value.is_empty()).cloned()
}

fn from_environment(variables: &Variables, region: &str) -> Option<AwsCredentials> {
    let variable = |name: &str| variable(variables, name);
    let (key, secret) = variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY"))?;
    Some(AwsCredentials { key, secret, token: variable("AWS_SESSION_TOKEN"), region: region.to_owned() })
}

/// `None` outside of a container that gets credentials.
async fn from_container(variables: &Variables, region: &str) -> Result<Option<AwsCredentials>, CloudError> {
    let variable = |name: &str| variable(variables, name);
    let container = variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI").map(|path| format!("{ECS_CREDENTIALS}{path}"));
    let Some(url) = container.or_else(|| variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")) else { return Ok(None) };
    let file = variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").map(|file| read_token_file(&file)).transpose()?;
    let token = file.or_else(|| variable("AWS_CONTAINER_AUTHORIZATION_TOKEN"));
    let request = ApiRequest::get(url);
    let request = token.into_iter().fold(request, |request, token| request.header("authorization", token));
    parse_role_credentials(&request.json().await?, region.to_owned()).map(Some)
}

fn read_token_file(file: &str) -> Result<String, CloudError> {
    let text = std::fs::read_to_string(file).map(|text| text.trim().to_owned());
    text.map_err(|error| CloudError::Config(format!("failed to read {file}: {error}")))
}

async fn from_profile(chain: Chain, variables: &Variables, region: String) -> Result<AwsCredentials, CloudError> {
    const ASSUME_ROLE: &str = "sts:AssumeRole";
    let missing = || CloudError::Config("the profile's credential_source has no credentials here".to_owned());
    let mut credentials = match chain.source {
        Source::Keys { key, secret, token } => AwsCredentials { key, secret, token, region },
        Source::WebIdentity { token_file, role } => {
            from_web_identity(&read_token_file(&token_file)?, &role, variables, region).await?
        }
        Source::Environment => from_environment(variables, &region).ok_or_else(missing)?,
        Source::Container => from_container(variables, &region).await?.ok_or_else(missing)?,
        Source::Instance => from_instance(variables, region, ASSUME_ROLE).await?,
    };
    let endpoint = Service::STS.endpoint(variables, &credentials.region);
    for role in &chain.roles {
        let mut fields = BTreeMap::from(sts_fields("AssumeRole", role));
        fields.extend(role.external_id.as_deref().map(|id| ("ExternalId", id)));
        let text = signed_get(Service::STS, &endpoint, &credentials, fields)
            .await
            .map_err(|error| error.with_permission_hint(ASSUME_ROLE))?;
        credentials = parse_sts_credentials(&text, &endpoint, credentials.region)?;
    }
    Ok(credentials)
}

async fn from_web_identity(
    identity: &str,
    role: &Role,
    variables: &Variables,
    region: String,
) -> Result<AwsCredentials, CloudError> {
    let endpoint = Service::STS.endpoint(variables, &region);
    let fields = [&sts_fields("AssumeRoleWithWebIdentity", role)[..], &[("WebIdentityToken", identity)]].concat();
    let request = ApiRequest::post(format!("{}/", endpoint.trim_end_matches('/')), &fields);
    let text = request.text().await.map_err(|error| error.with_permission_hint("sts:AssumeRoleWithWebIdentity"))?;
    parse_sts_credentials(&text, &endpoint, region)
}

fn sts_fields<'a>(action: &'a str, role: &'a Role) -> [(&'a str, &'a str); 4] {
    let session = role.session_name.as_deref().unwrap_or("meshctl");
    [("Action", action), ("RoleArn", &role.arn), ("RoleSessionName", session), ("Version", "2011-06-15")]
}

fn parse_sts_credentials(text: &str, endpoint: &str, region: String) -> Result<AwsCredentials, CloudError> {
    let document = Document::parse(text).ok();
    let of = |name: &str| Some(document.as_ref()?.descendants().find(|node| has_tag(node, name))?.text()?.to_owned());
    let credentials = of("AccessKeyId").zip(of("SecretAccessKey"));
    let credentials =
        credentials.map(|(key, secret)| AwsCredentials { key, secret, token: of("SessionToken"), region });
    let reason = "the response has no credentials".to_owned();
    credentials.ok_or_else(|| CloudError::Unreachable { host: endpoint.to_owned(), reason })
}

async fn from_instance(variables: &Variables, region: String, permission: &str) -> Result<AwsCredentials, CloudError> {
    const ROLES: &str = "iam/security-credentials/";
    let none = |reason: &str| {
        CloudError::Config(format!("{reason}; attach an IAM role that allows {permission}, or set an access key"))
    };
    let metadata = Metadata::open(variables).await.map_err(|error| none(&format!("no credentials: {error}")))?;
    let role = metadata.get(ROLES).await?.unwrap_or_default();
    let role = role.lines().next().ok_or_else(|| none("this instance has no IAM role"))?;
    let text = metadata.get(&format!("{ROLES}{role}")).await?.unwrap_or_default();
    parse_role_credentials(&serde_json::from_str(&text).unwrap_or_default(), region)
}

/// Parses the credentials of an instance's or a container's role.
fn parse_role_credentials(response: &Value, region: String) -> Result<AwsCredentials, CloudError> {
    let of = |name: &str| response[name].as_str().map(str::to_owned);
    let credentials = of("AccessKeyId").zip(of("SecretAccessKey"));
    let credentials = credentials.map(|(key, secret)| AwsCredentials { key, secret, token: of("Token"), region });
    credentials.ok_or_else(|| {
        let reason = of("Message").or_else(|| of("Code")).unwrap_or_else(|| "no reason given".to_owned());
        CloudError::Config(format!("failed to get credentials for the IAM role: {reason}"))
    })
}

fn has_tag(node: &Node<'_, '_>, name: &str) -> bool {
    node.tag_name().name() == name
}

#[derive(Debug, PartialEq)]
struct Page {
    addresses: Vec<IpAddr>,
    next: Option<String>,
}

impl Page {
    /// Parses a page of instances, and takes their addresses of one type.
    fn parse(text: &str, kind: &str) -> Result<Self, roxmltree::Error> {
        let document = Document::parse(text)?;
        let sets = document.descendants().filter(|node| has_tag(node, "instancesSet"));
        let instances = sets.flat_map(|set| set.children().filter(|node| has_tag(node, "item")));
        let addresses = instances.flat_map(|instance| -> Vec<&str> {
            let own = |name: &str| instance.children().find(|node| has_tag(node, name)).and_then(|node| node.text());
            match kind {
                "public_v6" => instance
                    .descendants()
                    .filter(|node| has_tag(node, "ipv6Address"))
                    .filter_map(|node| node.text())
                    .collect(),
                "public_v4" => own("ipAddress").into_iter().collect(),
                _ => own("privateIpAddress").into_iter().collect(),
            }
        });
        let addresses = addresses.filter_map(|address| address.parse().ok()).collect();
        let next =
            document.root_element().children().find(|node| has_tag(node, "nextToken")).and_then(|node| node.text());
        Ok(Self { addresses, next: next.filter(|next| !next.is_empty()).map(str::to_owned) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_yield_the_requested_address_type() {
        let text = r#"<?xml version="1.0"?><DescribeInstancesResponse xmlns="http://ec2.amazonaws.com/doc/2016-11-15/">
          <reservationSet><item><instancesSet>
            <item><privateIpAddress>10.0.0.1</privateIpAddress><ipAddress>203.0.113.1</ipAddress>
              <networkInterfaceSet><item><privateIpAddress>10.0.0.9</privateIpAddress>
                <ipv6AddressesSet><item><ipv6Address>2001:db8::1</ipv6Address></item></ipv6AddressesSet></item></networkInterfaceSet></item>
            <item><privateIpAddress>10.0.0.2</privateIpAddress></item>
          </instancesSet></item></reservationSet><nextToken>more</nextToken></DescribeInstancesResponse>"#;
        for (kind, expected) in [
            ("private_v4", &["10.0.0.1", "10.0.0.2"][..]),
            ("public_v4", &["203.0.113.1"]),
            ("public_v6", &["2001:db8::1"]),
        ] {
            let page = Page::parse(text, kind).expect("a page");
            assert_eq!(page.addresses, expected.iter().map(|text| text.parse().unwrap()).collect::<Vec<IpAddr>>());
            assert_eq!(page.next.as_deref(), Some("more"));
        }
        assert!(Page::parse("<html>", "private_v4").is_err());
    }
}
