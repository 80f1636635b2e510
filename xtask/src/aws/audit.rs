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

/// An action on a resource, and whether a role must be allowed or refused it.
type Expectation = (&'static str, String, bool);

pub fn check_roles(state: &State) -> Result<String> {
    let (mut roles, mut decisions) = (0, 0);
    for role in state.all("", "aws_iam_role") {
        let statements = statements(state, role)?;
        for (action, resource, expected) in expectations(state, role)? {
            let verb = if expected { "may not" } else { "may" };
            ensure!(
                allows(&statements, action, &resource) == expected,
                "{} {verb} {action} on {resource}",
                role.module
            );
            decisions += 1;
        }
        roles += 1;
    }
    ensure!(roles > 0, "the state has no roles");
    Ok(format!("{decisions} decisions for {roles} roles: nodes cannot read snapshots, seal key or servers' secrets"))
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
    let (state, mut exposed) = (account.state()?, account.shell("cat terraform.tfstate*")?);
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

fn expectations(state: &State, role: &Resource) -> Result<Vec<Expectation>> {
    let cluster = role.module.split_once(".module.").map_or("", |(cluster, _)| cluster);
    let bucket = |key: &str| {
        let found = state.all(cluster, "aws_s3_bucket").find(|bucket| bucket.key == key);
        found.map(|bucket| bucket.text("arn").to_owned()).with_context(|| format!("{cluster} has no bucket {key}"))
    };
    let (snapshots, artifacts, is_server) = (bucket("snapshots")?, bucket("artifacts")?, role.is_of_servers());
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
        let (arn, is_for_nodes) = (secret.text("arn"), secret.key == "join-token");
        expected.push((READ_SECRET, arn.to_owned(), is_server || is_for_nodes));
        if has_only_ours || !is_for_nodes {
            expected.push((WRITE_SECRET, arn.to_owned(), is_server));
        }
    }
    if has_only_ours {
        expected.extend([("s3:PutObject", release, false), ("ssm:GetParameter", "*".to_owned(), false)]);
        for group in state.all("", "aws_autoscaling_group") {
            for action in ["autoscaling:CompleteLifecycleAction", "autoscaling:RecordLifecycleActionHeartbeat"] {
                expected.push((action, group.text("arn").to_owned(), group.module == role.module));
            }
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
    let mut policies: Vec<&Resource> = state.all(&role.module, "aws_iam_role_policy").collect();
    for attachment in state.all(&role.module, "aws_iam_role_policy_attachment") {
        policies.push(state.find("aws_iam_policy", "arn", attachment.text("policy_arn"))?);
    }
    let mut statements = Vec::new();
    for policy in policies {
        statements.extend_from_slice(array(&serde_json::from_str::<Value>(policy.text("policy"))?["Statement"]));
    }
    for key in statements.iter().filter_map(Value::as_object).flat_map(|statement| statement.keys()) {
        let is_known = ["Sid", "Effect", "Action", "Resource"].contains(&key.as_str());
        ensure!(is_known, "a policy of {} uses {key}: teach `allows` to evaluate it", role.module);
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
