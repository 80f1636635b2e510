//! Machines of EC2 with a tag. Credentials and region are found as Amazon's own programs find them.

use crate::aws_client::Service;
use crate::aws_profile::{Chain, Profiles, Role, Source};
use crate::http::{Question, query};
use crate::signature::Access;
use crate::{CloudError, PAGES_MAX, Variables};
use roxmltree::{Document, Node};
use serde_json::Value;
use settings::CloudQuery;
use std::collections::BTreeMap;
use std::net::IpAddr;

const METADATA: &str = "http://169.254.169.254";
/// Where containers of ECS get their credentials.
const OF_CONTAINERS: &str = "http://169.254.170.2";
const PERMISSION: &str = "ec2:DescribeInstances";

/// The session token that the metadata service wants with each question (IMDSv2).
pub(crate) struct Metadata {
    base: String,
    token: String,
}

impl Metadata {
    pub async fn open(variables: &Variables) -> Result<Self, CloudError> {
        let base =
            variables.get("AWS_EC2_METADATA_SERVICE_ENDPOINT").map_or(METADATA, |base| base.trim_end_matches('/'));
        let question = Question { method: "PUT", ..Question::get(format!("{base}/latest/api/token")) };
        let token = question.with("x-aws-ec2-metadata-token-ttl-seconds", "60").ask().await?;
        Ok(Self { base: base.to_owned(), token: token.trim().to_owned() })
    }

    /// The value of a key; `None` if this machine has none.
    pub async fn get(&self, key: &str) -> Result<Option<String>, CloudError> {
        let question = Question::get(format!("{}/latest/meta-data/{key}", self.base));
        match question.with("x-aws-ec2-metadata-token", &self.token).ask().await {
            Ok(text) => Ok(Some(text.trim().to_owned())),
            Err(CloudError::Refused { status: 404, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

pub async fn machines(asked: &CloudQuery, variables: &Variables) -> Result<Vec<IpAddr>, CloudError> {
    let region = match asked.get("region") {
        Some(region) => region.to_owned(),
        None => own_region(variables, "give region=…").await?,
    };
    let access = access(asked, variables, region).await?;
    let endpoint =
        asked.get("endpoint").map_or_else(|| Service::EC2.endpoint(variables, &access.region), str::to_owned);
    let kind = asked.get("addr_type").unwrap_or("private_v4");
    let (mut found, mut next) = (Vec::new(), None);
    for _ in 0..PAGES_MAX {
        let text =
            describe(&endpoint, &access, asked, next.as_deref()).await.map_err(|error| error.needing(PERMISSION))?;
        let page = Page::read(&text, kind).map_err(|error| CloudError::Unreachable {
            host: endpoint.clone(),
            reason: format!("its answer is no XML: {error}"),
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
    access: &Access,
    asked: &CloudQuery,
    next: Option<&str>,
) -> Result<String, CloudError> {
    let tag = format!("tag:{}", asked.get("tag_key").unwrap_or_default());
    // Signatures need the names in order.
    let mut fields = BTreeMap::from([
        ("Action", "DescribeInstances"),
        ("Filter.1.Name", tag.as_str()),
        ("Filter.1.Value.1", asked.get("tag_value").unwrap_or_default()),
        ("Filter.2.Name", "instance-state-name"),
        ("Filter.2.Value.1", "running"),
        ("MaxResults", "1000"),
        ("Version", "2016-11-15"),
    ]);
    fields.extend(next.map(|next| ("NextToken", next)));
    signed_get(Service::EC2, endpoint, access, fields).await
}

async fn signed_get(
    service: Service,
    endpoint: &str,
    access: &Access,
    fields: BTreeMap<&str, &str>,
) -> Result<String, CloudError> {
    let url = format!("{}/?{}", endpoint.trim_end_matches('/'), query(fields.into_iter()));
    service.call(access, Question::get(url)).await
}

/// The region of the environment, the profile or the machine. `remedy` says how to set one.
pub(crate) async fn own_region(variables: &Variables, remedy: &str) -> Result<String, CloudError> {
    if let Some(region) = ["AWS_REGION", "AWS_DEFAULT_REGION"].iter().find_map(|name| variable(variables, name)) {
        return Ok(region);
    }
    if let Some(region) = Profiles::load(variables)?.region() {
        return Ok(region.to_owned());
    }
    let found = async { Metadata::open(variables).await?.get("placement/region").await };
    let unknown = |why: String| CloudError::Advice(format!("the region is not known; {remedy} ({why})"));
    found.await.map_err(|error| unknown(error.to_string()))?.ok_or_else(|| unknown("this machine has none".to_owned()))
}

/// The credentials in the query, or this machine's own.
async fn access(asked: &CloudQuery, variables: &Variables, region: String) -> Result<Access, CloudError> {
    let own = |key: &str| asked.get(key).map(str::to_owned);
    if let Some((key, secret)) = own("access_key_id").zip(own("secret_access_key")) {
        return Ok(Access { key, secret, token: own("session_token"), region });
    }
    own_access(variables, region, PERMISSION).await
}

/// Looks for credentials in the environment, for a web identity, in a file, for a container, and for the machine.
/// Advice names the permission that they need.
pub async fn own_access(variables: &Variables, region: String, permission: &str) -> Result<Access, CloudError> {
    if let Some(access) = of_environment(variables, &region) {
        return Ok(access);
    }
    let variable = |name: &str| variable(variables, name);
    if let Some((file, arn)) = variable("AWS_WEB_IDENTITY_TOKEN_FILE").zip(variable("AWS_ROLE_ARN")) {
        let role = Role { arn, session_name: variable("AWS_ROLE_SESSION_NAME"), external_id: None };
        return of_web_identity(&read(&file)?, &role, variables, region).await;
    }
    if let Some(chain) = Profiles::load(variables)?.chain()? {
        return of_profile(chain, variables, region).await;
    }
    match of_container(variables, &region).await? {
        Some(access) => Ok(access),
        None => of_machine(variables, region, permission).await,
    }
}

pub(crate) fn variable(variables: &Variables, name: &str) -> Option<String> {
    variables.get(name).filter(|value| !value.is_empty()).cloned()
}

fn of_environment(variables: &Variables, region: &str) -> Option<Access> {
    let variable = |name: &str| variable(variables, name);
    let (key, secret) = variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY"))?;
    Some(Access { key, secret, token: variable("AWS_SESSION_TOKEN"), region: region.to_owned() })
}

/// `None` outside of a container that gets credentials.
async fn of_container(variables: &Variables, region: &str) -> Result<Option<Access>, CloudError> {
    let variable = |name: &str| variable(variables, name);
    let container = variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI").map(|path| format!("{OF_CONTAINERS}{path}"));
    let Some(url) = container.or_else(|| variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")) else { return Ok(None) };
    let file = variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").map(|file| read(&file)).transpose()?;
    let token = file.or_else(|| variable("AWS_CONTAINER_AUTHORIZATION_TOKEN"));
    let question = Question::get(url);
    let question = token.into_iter().fold(question, |question, token| question.with("authorization", token));
    keys(&question.ask_json().await?, region.to_owned()).map(Some)
}

fn read(file: &str) -> Result<String, CloudError> {
    let text = std::fs::read_to_string(file).map(|text| text.trim().to_owned());
    text.map_err(|error| CloudError::Advice(format!("{file} cannot be read: {error}")))
}

async fn of_profile(chain: Chain, variables: &Variables, region: String) -> Result<Access, CloudError> {
    const ASSUME_ROLE: &str = "sts:AssumeRole";
    let missing = || CloudError::Advice("the profile's credential_source has no credentials here".to_owned());
    let mut access = match chain.source {
        Source::Keys { key, secret, token } => Access { key, secret, token, region },
        Source::WebIdentity { token_file, role } => {
            of_web_identity(&read(&token_file)?, &role, variables, region).await?
        }
        Source::Environment => of_environment(variables, &region).ok_or_else(missing)?,
        Source::Container => of_container(variables, &region).await?.ok_or_else(missing)?,
        Source::Instance => of_machine(variables, region, ASSUME_ROLE).await?,
    };
    let endpoint = Service::STS.endpoint(variables, &access.region);
    for role in &chain.roles {
        let mut fields = BTreeMap::from(sts_fields("AssumeRole", role));
        fields.extend(role.external_id.as_deref().map(|id| ("ExternalId", id)));
        let text =
            signed_get(Service::STS, &endpoint, &access, fields).await.map_err(|error| error.needing(ASSUME_ROLE))?;
        access = sts_keys(&text, &endpoint, access.region)?;
    }
    Ok(access)
}

async fn of_web_identity(
    identity: &str,
    role: &Role,
    variables: &Variables,
    region: String,
) -> Result<Access, CloudError> {
    let endpoint = Service::STS.endpoint(variables, &region);
    let fields = [&sts_fields("AssumeRoleWithWebIdentity", role)[..], &[("WebIdentityToken", identity)]].concat();
    let question = Question::post(format!("{}/", endpoint.trim_end_matches('/')), &fields);
    let text = question.ask().await.map_err(|error| error.needing("sts:AssumeRoleWithWebIdentity"))?;
    sts_keys(&text, &endpoint, region)
}

fn sts_fields<'a>(action: &'a str, role: &'a Role) -> [(&'a str, &'a str); 4] {
    let session = role.session_name.as_deref().unwrap_or("meshctl");
    [("Action", action), ("RoleArn", &role.arn), ("RoleSessionName", session), ("Version", "2011-06-15")]
}

fn sts_keys(text: &str, endpoint: &str, region: String) -> Result<Access, CloudError> {
    let document = Document::parse(text).ok();
    let of = |name: &str| Some(document.as_ref()?.descendants().find(|node| is(node, name))?.text()?.to_owned());
    let access = of("AccessKeyId").zip(of("SecretAccessKey"));
    let access = access.map(|(key, secret)| Access { key, secret, token: of("SessionToken"), region });
    let reason = "its answer has no keys".to_owned();
    access.ok_or_else(|| CloudError::Unreachable { host: endpoint.to_owned(), reason })
}

async fn of_machine(variables: &Variables, region: String, permission: &str) -> Result<Access, CloudError> {
    const ROLES: &str = "iam/security-credentials/";
    let none = |why: &str| {
        CloudError::Advice(format!("{why}; give this machine a role that allows {permission}, or set an access key"))
    };
    let metadata = Metadata::open(variables).await.map_err(|error| none(&format!("no credentials: {error}")))?;
    let role = metadata.get(ROLES).await?.unwrap_or_default();
    let role = role.lines().next().ok_or_else(|| none("this machine has no role"))?;
    let text = metadata.get(&format!("{ROLES}{role}")).await?.unwrap_or_default();
    keys(&serde_json::from_str(&text).unwrap_or_default(), region)
}

/// The keys that Amazon gives to machines and containers.
fn keys(told: &Value, region: String) -> Result<Access, CloudError> {
    let of = |name: &str| told[name].as_str().map(str::to_owned);
    let access = of("AccessKeyId").zip(of("SecretAccessKey"));
    let access = access.map(|(key, secret)| Access { key, secret, token: of("Token"), region });
    access.ok_or_else(|| {
        let why = of("Message").or_else(|| of("Code")).unwrap_or_else(|| "nothing more is said".to_owned());
        CloudError::Advice(format!("Amazon has no credentials for this machine's role: {why}"))
    })
}

fn is(node: &Node<'_, '_>, name: &str) -> bool {
    node.tag_name().name() == name
}

#[derive(Debug, PartialEq)]
struct Page {
    addresses: Vec<IpAddr>,
    next: Option<String>,
}

impl Page {
    /// Reads a page of machines, and takes their addresses of a kind.
    fn read(text: &str, kind: &str) -> Result<Self, roxmltree::Error> {
        let document = Document::parse(text)?;
        let sets = document.descendants().filter(|node| is(node, "instancesSet"));
        let machines = sets.flat_map(|set| set.children().filter(|node| is(node, "item")));
        let addresses = machines.flat_map(|machine| -> Vec<&str> {
            let own = |name: &str| machine.children().find(|node| is(node, name)).and_then(|node| node.text());
            match kind {
                "public_v6" => machine
                    .descendants()
                    .filter(|node| is(node, "ipv6Address"))
                    .filter_map(|node| node.text())
                    .collect(),
                "public_v4" => own("ipAddress").into_iter().collect(),
                _ => own("privateIpAddress").into_iter().collect(),
            }
        });
        let addresses = addresses.filter_map(|address| address.parse().ok()).collect();
        let next = document.root_element().children().find(|node| is(node, "nextToken")).and_then(|node| node.text());
        Ok(Self { addresses, next: next.filter(|next| !next.is_empty()).map(str::to_owned) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_have_the_addresses_that_are_asked_for() {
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
            let page = Page::read(text, kind).expect("a page");
            assert_eq!(page.addresses, expected.iter().map(|text| text.parse().unwrap()).collect::<Vec<IpAddr>>());
            assert_eq!(page.next.as_deref(), Some("more"));
        }
        assert!(Page::read("<html>", "private_v4").is_err());
    }
}
