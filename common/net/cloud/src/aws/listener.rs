//! The rules of an Application Load Balancer's listener.

use crate::aws::client::Service;
use crate::http::{ApiRequest, query};
use crate::{AwsClient, CloudError, PAGES_MAX};
use roxmltree::{Document, Node};
use std::collections::BTreeMap;

/// The most resources that `DescribeTags` accepts.
const TAGGED_RESOURCES_MAX: usize = 20;

/// Each action with the permission that it needs.
type Action = (&'static str, &'static str);
const DESCRIBE_RULES: Action = ("DescribeRules", "elasticloadbalancing:DescribeRules");
const DESCRIBE_TAGS: Action = ("DescribeTags", "elasticloadbalancing:DescribeTags");
const CREATE_RULE: Action = ("CreateRule", "elasticloadbalancing:CreateRule and elasticloadbalancing:AddTags");
const DELETE_RULE: Action = ("DeleteRule", "elasticloadbalancing:DeleteRule");

type Tags = BTreeMap<String, String>;

#[derive(Clone)]
pub struct Listener {
    client: AwsClient,
    arn: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListenerRule {
    pub arn: String,
    /// `None` for the listener's default action.
    pub priority: Option<u16>,
    pub conditions: Vec<RuleCondition>,
    /// The ARNs of the groups to which it forwards.
    pub target_groups: Vec<String>,
    /// It has no other action, such as a login.
    pub only_forwards: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RuleCondition {
    /// Such as `host-header`.
    pub field: String,
    /// The header's name, if the field is `http-header`.
    pub header: String,
    /// Patterns, of which one must match.
    pub values: Vec<String>,
}

impl Listener {
    pub fn new(client: &AwsClient, arn: &str) -> Self {
        Self { client: client.clone().reusing_credentials(), arn: arn.to_owned() }
    }

    pub fn arn(&self) -> &str {
        &self.arn
    }

    pub async fn rules(&self) -> Result<Vec<ListenerRule>, CloudError> {
        let mut rules = Vec::new();
        let mut marker = None;
        for _ in 0..PAGES_MAX {
            let mut fields = BTreeMap::from([("ListenerArn".to_owned(), self.arn.clone())]);
            fields.extend(marker.map(|marker| ("Marker".to_owned(), marker)));
            let text = self.call(DESCRIBE_RULES, fields).await?;
            let page = parse(&text)?;
            let result = descendant(page.root(), "DescribeRulesResult").ok_or_else(|| invalid("it lists no rules"))?;
            rules.extend(members(result, "Rules").map(read_rule));
            marker = text_of(result, "NextMarker").filter(|marker| !marker.is_empty());
            if marker.is_none() {
                return Ok(rules);
            }
        }
        Err(invalid("the list of rules does not end"))
    }

    /// The tags of rules or listeners, by their ARNs.
    pub async fn tags(&self, arns: &[&str]) -> Result<BTreeMap<String, Tags>, CloudError> {
        let mut tags = BTreeMap::new();
        for arns in arns.chunks(TAGGED_RESOURCES_MAX) {
            let text = self.call(DESCRIBE_TAGS, list("ResourceArns", arns).collect()).await?;
            let page = parse(&text)?;
            let result = descendant(page.root(), "DescribeTagsResult").ok_or_else(|| invalid("it lists no tags"))?;
            for resource in members(result, "TagDescriptions") {
                let pairs = members(resource, "Tags")
                    .filter_map(|tag| Some((text_of(tag, "Key")?, text_of(tag, "Value").unwrap_or_default())));
                tags.insert(text_of(resource, "ResourceArn").unwrap_or_default(), pairs.collect());
            }
        }
        Ok(tags)
    }

    /// Fails if the priority is taken, so a repeated call creates nothing.
    pub async fn create_rule(
        &self,
        priority: u16,
        conditions: &[RuleCondition],
        target_group: &str,
        (tag, tag_value): (&str, &str),
    ) -> Result<(), CloudError> {
        let fields = [
            ("ListenerArn", self.arn.as_str()),
            ("Priority", &priority.to_string()),
            ("Actions.member.1.Type", "forward"),
            ("Actions.member.1.TargetGroupArn", target_group),
            ("Tags.member.1.Key", tag),
            ("Tags.member.1.Value", tag_value),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
        let mut fields = BTreeMap::from(fields);
        for (number, condition) in (1..).zip(conditions) {
            let prefix = format!("Conditions.member.{number}");
            let config = format!("{prefix}.{}", config_name(&condition.field));
            fields.insert(format!("{prefix}.Field"), condition.field.clone());
            if !condition.header.is_empty() {
                fields.insert(format!("{config}.HttpHeaderName"), condition.header.clone());
            }
            fields.extend(list(&format!("{config}.Values"), &condition.values));
        }
        self.call(CREATE_RULE, fields).await.map(drop)
    }

    /// Succeeds also if the rule is gone already.
    pub async fn delete_rule(&self, arn: &str) -> Result<(), CloudError> {
        match self.call(DELETE_RULE, BTreeMap::from([("RuleArn".to_owned(), arn.to_owned())])).await {
            Err(error) if !error.mentions("RuleNotFound") => Err(error),
            _ => Ok(()),
        }
    }

    async fn call(&self, (action, permission): Action, fields: BTreeMap<String, String>) -> Result<String, CloudError> {
        let credentials = self.client.credentials(permission).await?;
        let endpoint = Service::LOAD_BALANCING.endpoint(&self.client.variables, &credentials.region);
        let fields = fields.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let body = query([("Action", action), ("Version", "2015-12-01")].into_iter().chain(fields));
        let request = ApiRequest { method: "POST", body, ..ApiRequest::get(format!("{endpoint}/")) };
        let request = request.header("content-type", "application/x-www-form-urlencoded");
        Service::LOAD_BALANCING
            .call(&credentials, request)
            .await
            .map_err(|error| error.with_permission_hint(permission))
    }
}

/// The request's fields for a list.
fn list(name: &str, values: &[impl AsRef<str>]) -> impl Iterator<Item = (String, String)> {
    (1..).zip(values).map(move |(number, value)| (format!("{name}.member.{number}"), value.as_ref().to_owned()))
}

fn config_name(field: &str) -> &'static str {
    match field {
        "host-header" => "HostHeaderConfig",
        "path-pattern" => "PathPatternConfig",
        _ => "HttpHeaderConfig",
    }
}

fn read_rule(rule: Node<'_, '_>) -> ListenerRule {
    // A single group is named twice, as the action's and in its `ForwardConfig`.
    let actions = members(rule, "Actions").flat_map(|action| action.descendants());
    let groups = actions.filter(|node| node.has_tag_name("TargetGroupArn")).filter_map(|node| node.text());
    let mut target_groups: Vec<String> = groups.map(|arn| arn.trim().to_owned()).collect();
    target_groups.sort_unstable();
    target_groups.dedup();
    ListenerRule {
        arn: text_of(rule, "RuleArn").unwrap_or_default(),
        priority: text_of(rule, "Priority").and_then(|priority| priority.parse().ok()),
        conditions: members(rule, "Conditions").map(read_condition).collect(),
        target_groups,
        only_forwards: members(rule, "Actions").all(|action| text_of(action, "Type").as_deref() == Some("forward")),
    }
}

fn read_condition(condition: Node<'_, '_>) -> RuleCondition {
    let field = text_of(condition, "Field").unwrap_or_default();
    let config = child(condition, config_name(&field)).unwrap_or(condition);
    let values = members(config, "Values").filter_map(|value| value.text());
    RuleCondition {
        field,
        header: text_of(config, "HttpHeaderName").unwrap_or_default(),
        values: values.map(|value| value.trim().to_owned()).collect(),
    }
}

fn parse(text: &str) -> Result<Document<'_>, CloudError> {
    Document::parse(text).map_err(|error| invalid(&error.to_string()))
}

fn invalid(reason: &str) -> CloudError {
    CloudError::Unreachable { host: "Elastic Load Balancing".to_owned(), reason: format!("invalid response: {reason}") }
}

fn child<'a, 'x>(parent: Node<'a, 'x>, name: &str) -> Option<Node<'a, 'x>> {
    parent.children().find(|node| node.has_tag_name(name))
}

fn descendant<'a, 'x>(parent: Node<'a, 'x>, name: &str) -> Option<Node<'a, 'x>> {
    parent.descendants().find(|node| node.has_tag_name(name))
}

fn members<'a, 'x>(parent: Node<'a, 'x>, list: &str) -> impl Iterator<Item = Node<'a, 'x>> + use<'a, 'x> {
    child(parent, list).into_iter().flat_map(|list| list.children()).filter(Node::is_element)
}

fn text_of(parent: Node<'_, '_>, name: &str) -> Option<String> {
    Some(child(parent, name)?.text()?.trim().to_owned())
}
