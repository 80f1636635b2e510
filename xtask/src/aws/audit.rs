//! Checks what the module hands out: the roles' permissions, and the contents of state and user data.
//!
//! moto does not apply IAM policies to single secrets, so the policies are evaluated here.

use super::account::Account;
use super::state::{EXAMPLE_MODULE, Resource, State, array, filter, string};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::process::Command;

const READ_SECRET: &str = "secretsmanager:GetSecretValue";
const WRITE_SECRET: &str = "secretsmanager:PutSecretValue";
const DISCOVERY: &str = ".well-known/openid-configuration";
const JWKS: &str = ".well-known/jwks.json";

/// An action on a resource, and whether a role must be allowed or refused it.
type Expectation = (&'static str, String, bool);

pub fn check_roles(state: &State) -> Result<String> {
    let mut roles = 0;
    let mut decisions = 0;
    for role in state.all("", "aws_iam_role") {
        let statements = statements(state, role)?;
        let is_of_job = role.module == role.cluster();
        let mut expected = if is_of_job { job_expectations(state, role)? } else { machine_expectations(state, role)? };
        expected.extend(issuer_expectations(state, role)?);
        for (action, resource, expected) in expected {
            let verb = if expected { "may not" } else { "may" };
            ensure!(
                allows(&statements, action, &resource) == expected,
                "{} {verb} {action} on {resource}",
                role.text("name")
            );
            decisions += 1;
        }
        roles += 1;
    }
    ensure!(roles > 0, "the state has no roles");
    Ok(format!("{decisions} decisions for {roles} roles: only servers reach snapshots, seal key and issuer"))
}

/// mock_aws.py shows that a failed launch does not fail `apply`. A timeout would taint a group just the same.
pub fn check_capacity_waits(state: &State) -> Result<String> {
    for group in state.all("", "aws_autoscaling_group") {
        let waits = group.text("wait_for_capacity_timeout") != "0";
        ensure!(waits != group.is_of_servers(), "{}: `apply` must wait for nodes, and not for servers", group.module);
    }
    Ok(String::new())
}

/// The state has the attributes that the provider has read back from moto.
pub fn check_target_groups(state: &State) -> Result<String> {
    let mut checked = 0;
    for group in state.all("", "aws_lb_target_group").filter(|group| group.text("protocol") == "TCP") {
        let unhealthy = &group.attributes["target_health_state"][0];
        let drains = unhealthy["enable_unhealthy_connection_termination"] == false
            && unhealthy["unhealthy_draining_interval"] == 300;
        ensure!(drains, "{} resets the connections of an unhealthy node: {unhealthy}", group.module);
        // variants.tf turns it off for the internal NLB only.
        let is_internal = state.one(&group.module, "aws_lb")?.attributes["internal"] == true;
        let preserves = group.text("preserve_client_ip") != "false";
        ensure!(preserves != is_internal, "{} has the wrong preserve_client_ip", group.module);
        checked += 1;
    }
    ensure!(checked > 0, "the state has no TCP target groups");
    Ok(format!("{checked} target groups"))
}

pub fn check_warmups(state: &State) -> Result<String> {
    let nlb_groups = state.all("", "aws_lb_target_group").filter(|group| group.text("protocol") == "TCP");
    let nlb_groups: Vec<&str> = nlb_groups.map(|group| group.text("arn")).collect();
    for group in state.all("", "aws_autoscaling_group") {
        let registered = array(&group.attributes["target_group_arns"]);
        let has_nlb = registered.iter().any(|arn| nlb_groups.contains(&string(arn)));
        let warmup = &group.attributes["default_instance_warmup"];
        ensure!(*warmup == if has_nlb { 300 } else { 30 }, "{} has a warm-up of {warmup} s", group.module);
    }
    Ok(String::new())
}

pub fn check_grpc_rules(state: &State) -> Result<String> {
    let listeners = state.all("", "aws_lb_listener").filter(|listener| listener.text("protocol") == "HTTPS");
    let of_nodes = listeners.filter(|listener| listener.module.contains("load_balancers"));
    let mut checked = 0;
    for listener in of_nodes {
        let mut groups = state.all(&listener.module, "aws_lb_target_group");
        let group = groups.find(|group| group.attributes["protocol_version"] == "HTTP2");
        let group = group.with_context(|| format!("{} has no target group for HTTP/2", listener.module))?;
        let is_for_grpc = |rule: &Resource| {
            rule.attributes["action"][0]["target_group_arn"] == group.text("arn")
                && rule.attributes["condition"][0]["http_header"][0]["http_header_name"] == "content-type"
        };
        ensure!(state.all(&listener.module, "aws_lb_listener_rule").any(is_for_grpc), "no rule for gRPC");
        checked += 1;
    }
    ensure!(checked > 0, "the state has no ALB with HTTPS");
    Ok(String::new())
}

pub fn check_public_objects(state: &State) -> Result<String> {
    for block in state.all("", "aws_s3_bucket_public_access_block") {
        let is_issuer = block.text("bucket") == bucket(state, block.cluster(), "issuer")?.text("id");
        ensure!(block.attributes["restrict_public_buckets"] == !is_issuer, "{} may be public", block.text("bucket"));
    }
    for policy in state.all("", "aws_s3_bucket_policy") {
        let issuer = bucket(state, policy.cluster(), "issuer")?.text("arn");
        let document: Value = serde_json::from_str(policy.text("policy"))?;
        let statements = array(&document["Statement"]);
        for key in [DISCOVERY, JWKS, ".well-known/other", "other"] {
            let object = format!("{issuer}/{key}");
            ensure!(allows(statements, "s3:GetObject", &object) == [DISCOVERY, JWKS].contains(&key), "{document}");
            ensure!(!allows(statements, "s3:PutObject", &object), "everyone may write {object}");
        }
        ensure!(!allows(statements, "s3:ListBucket", issuer), "everyone may list {issuer}");
    }
    Ok(String::new())
}

pub fn check_user_data(state: &State) -> Result<String> {
    for template in state.all("", "aws_launch_template") {
        filter(Command::new("shellcheck").arg("-"), &template.user_data()?).context(template.module.clone())?;
    }
    Ok(String::new())
}

/// Looks for the values that the servers have stored, after a refresh has given the provider the chance to read them.
pub fn check_secrets(account: &Account<'_>) -> Result<String> {
    account.shell("tofu apply -refresh-only")?;
    let state = account.state()?;
    let mut exposed = account.shell("cat terraform.tfstate*")?;
    for template in state.all("", "aws_launch_template") {
        exposed += &template.user_data()?;
    }
    let mut names = Vec::new();
    for secret in state.all(EXAMPLE_MODULE, "aws_secretsmanager_secret") {
        let stored =
            account.json(&format!("aws secretsmanager get-secret-value --secret-id {}", secret.text("arn")))?;
        let value = string(&stored["SecretString"]).trim();
        ensure!(value.len() >= 32, "the servers have not stored {}", secret.key);
        ensure!(!exposed.contains(value), "{} is in the state or the user data", secret.key);
        names.push(secret.key.as_str());
    }
    ensure!(!names.is_empty(), "the state has no secrets");
    Ok(format!("searched for the values of {}", names.join(", ")))
}

fn bucket<'a>(state: &'a State, cluster: &'a str, purpose: &str) -> Result<&'a Resource> {
    let suffix = format!("-{purpose}-");
    let found = state.all(cluster, "aws_s3_bucket").find(|bucket| bucket.text("bucket_prefix").ends_with(&suffix));
    found.with_context(|| format!("{cluster} has no bucket for {purpose}"))
}

/// Whoever can change the issuer's documents can assume the role of every job.
fn issuer_expectations(state: &State, role: &Resource) -> Result<Vec<Expectation>> {
    let issuer = bucket(state, role.cluster(), "issuer")?.text("arn");
    Ok(vec![
        ("s3:PutObject", format!("{issuer}/{JWKS}"), role.is_of_servers()),
        ("s3:PutObject", format!("{issuer}/{DISCOVERY}"), false),
        ("s3:PutBucketPolicy", issuer.to_owned(), false),
    ])
}

/// The example and variants.tf have the roles `report` (ECR), `app` (artifacts) and `admin` (everything).
fn job_expectations(state: &State, role: &Resource) -> Result<Vec<Expectation>> {
    let snapshots = bucket(state, role.cluster(), "snapshots")?.text("arn");
    let artifacts = bucket(state, role.cluster(), "artifacts")?.text("arn");
    let repository = state.one("", "aws_ecr_repository")?.text("arn");
    let mut expected = vec![
        ("s3:GetObject", format!("{snapshots}/snapshots/meshctl-1.snap"), false),
        ("s3:PutObject", format!("{artifacts}/app.tar.gz"), role.key != "report"),
        ("ecr:ListImages", repository.to_owned(), role.key != "app"),
    ];
    for secret in state.all(role.cluster(), "aws_secretsmanager_secret") {
        expected.push((READ_SECRET, secret.text("arn").to_owned(), false));
    }
    Ok(expected)
}

fn machine_expectations(state: &State, role: &Resource) -> Result<Vec<Expectation>> {
    let cluster = role.cluster();
    let snapshots = bucket(state, cluster, "snapshots")?.text("arn").to_owned();
    let artifacts = bucket(state, cluster, "artifacts")?.text("arn");
    let is_server = role.is_of_servers();
    let release = format!("{artifacts}/{}", state.one(&role.module, "aws_s3_object")?.text("key"));
    let mut expected = vec![
        ("ec2:DescribeInstances", "*".to_owned(), true),
        ("s3:GetObject", release.clone(), true),
        ("s3:GetObject", format!("{artifacts}/app.tar.gz"), !is_server),
        ("s3:ListBucket", snapshots.clone(), is_server),
    ];
    for action in ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"] {
        expected.push((action, format!("{snapshots}/snapshots/meshctl-1.snap"), is_server));
    }
    // An operator's own policy may allow anything, except what the module denies.
    let has_only_ours = state.all(&role.module, "aws_iam_role_policy_attachment").next().is_none();
    for secret in state.all(cluster, "aws_secretsmanager_secret") {
        let arn = secret.text("arn");
        let is_for_nodes = secret.key == "join-token";
        expected.push((READ_SECRET, arn.to_owned(), is_server || is_for_nodes));
        if has_only_ours || !is_for_nodes {
            expected.push((WRITE_SECRET, arn.to_owned(), is_server));
        }
    }
    for listener in state.all(cluster, "aws_lb_listener").filter(|_| has_only_ours) {
        let follows_tags = state
            .all(&listener.module, "aws_lb_listener_rule")
            .any(|rule| rule.key.starts_with("_slot") && rule.text("listener_arn") == listener.text("arn"));
        expected.push(("elasticloadbalancing:CreateRule", listener.text("arn").to_owned(), is_server && follows_tags));
        expected.push(("elasticloadbalancing:ModifyListener", listener.text("arn").to_owned(), false));
    }
    if has_only_ours {
        expected.extend([("s3:PutObject", release, false), ("ssm:GetParameter", "*".to_owned(), false)]);
        for group in state.all("", "aws_autoscaling_group") {
            for action in ["autoscaling:CompleteLifecycleAction", "autoscaling:RecordLifecycleActionHeartbeat"] {
                expected.push((action, group.text("arn").to_owned(), group.module == role.module));
            }
            let may_protect = group.module == role.module && !is_server;
            expected.push(("autoscaling:SetInstanceProtection", group.text("arn").to_owned(), may_protect));
        }
        for repository in state.all("", "aws_ecr_repository") {
            expected.push(("ecr:BatchGetImage", repository.text("arn").to_owned(), !is_server));
            expected.push(("ecr:PutImage", repository.text("arn").to_owned(), false));
        }
    }
    Ok(expected)
}

/// The statements of a role's inline and attached policies.
fn statements(state: &State, role: &Resource) -> Result<Vec<Value>> {
    let is_of_role = |resource: &&Resource| resource.text("role") == role.text("name");
    let mut policies: Vec<&Resource> = state.all(&role.module, "aws_iam_role_policy").filter(is_of_role).collect();
    for attachment in state.all(&role.module, "aws_iam_role_policy_attachment").filter(is_of_role) {
        policies.push(state.find("aws_iam_policy", "arn", attachment.text("policy_arn"))?);
    }
    let mut statements = Vec::new();
    for policy in policies {
        statements.extend_from_slice(array(&serde_json::from_str::<Value>(policy.text("policy"))?["Statement"]));
    }
    for statement in statements.iter().filter_map(Value::as_object) {
        for key in statement.keys() {
            // `allows` takes the condition of a grant for met, and so finds the most that a role may do.
            let is_known = ["Sid", "Effect", "Action", "Resource"].contains(&key.as_str())
                || key == "Condition" && statement["Effect"] == "Allow";
            ensure!(is_known, "a policy of {} uses {key}: teach `allows` to evaluate it", role.module);
        }
    }
    for statement in statements.iter().filter(|statement| statement["Action"] == "elasticloadbalancing:DeleteRule") {
        let tag = &statement["Condition"]["StringEquals"]["aws:ResourceTag/meshctl:managed"];
        ensure!(tag == "true", "{} may delete the rules of others", role.module);
    }
    Ok(statements)
}

fn allows(statements: &[Value], action: &str, resource: &str) -> bool {
    let covers = |patterns: &Value, name: &str| {
        std::iter::once(patterns).chain(array(patterns)).filter_map(Value::as_str).any(|pattern| glob(pattern, name))
    };
    let has = |effect: &str| {
        statements.iter().any(|statement| {
            statement["Effect"] == effect
                && covers(&statement["Action"], action)
                && covers(&statement["Resource"], resource)
        })
    };
    has("Allow") && !has("Deny")
}

fn glob(pattern: &str, name: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == name };
    let Some(name) = name.strip_prefix(prefix) else { return false };
    (0..=name.len()).filter_map(|at| name.get(at..)).any(|suffix| glob(rest, suffix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn denial_wins_and_the_default_is_to_refuse() {
        let statements = [
            json!({ "Effect": "Allow", "Action": "s3:Get*", "Resource": "*" }),
            json!({ "Effect": "Deny", "Action": ["s3:*"], "Resource": ["arn:*:secret/*"] }),
        ];
        assert!(allows(&statements, "s3:GetObject", "arn:aws:open/a"));
        assert!(!allows(&statements, "s3:GetObject", "arn:aws:secret/a"));
        assert!(!allows(&statements, "s3:PutObject", "arn:aws:open/a"));
    }
}
