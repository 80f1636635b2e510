//! `aws {}`: the secrets in Secrets Manager, and the Auto Scaling group of this machine.

use crate::Settings;
use document::Reader;
use document::Section;
use document::syntax::tree::Position;
use std::time::Duration;

/// Secrets are given by name or ARN.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Aws {
    pub region: Option<String>,
    pub cluster_secret: Option<String>,
    pub seal_key_secret: Option<String>,
    pub join_token_secret: Option<String>,
    pub management_token_secret: Option<String>,
    /// The S3 bucket to which the leader writes the public keys of workload identities.
    pub jwks_bucket: Option<String>,
    /// The ARN of the load balancer's listener whose rules follow the route tags.
    pub listener: Option<String>,
    pub autoscaling_group: Option<String>,
    pub launch_hook: Option<String>,
    pub termination_hook: Option<String>,
    pub spot_notices: Option<bool>,
    /// The deadline of the drain that the termination hook starts.
    pub drain_deadline: Option<Duration>,
}

/// Reads the block, and checks it against the other settings.
pub(crate) fn aws(top: &mut Section, reader: &mut Reader<'_>, settings: &Settings) -> Option<Aws> {
    let mut section = reader.section(top, "aws")?;
    let aws = Aws {
        region: name(reader, &mut section, "region"),
        cluster_secret: name(reader, &mut section, "cluster_secret"),
        seal_key_secret: name(reader, &mut section, "seal_key_secret"),
        join_token_secret: name(reader, &mut section, "join_token_secret"),
        management_token_secret: name(reader, &mut section, "management_token_secret"),
        autoscaling_group: name(reader, &mut section, "autoscaling_group"),
        launch_hook: name(reader, &mut section, "launch_hook"),
        termination_hook: name(reader, &mut section, "termination_hook"),
        jwks_bucket: reader.parsed(&mut section, "jwks_bucket", "the name of a bucket", None, |text| {
            is_bucket_name(text).then(|| text.to_owned())
        }),
        listener: reader.parsed(&mut section, "listener", "the ARN of a load balancer's listener", None, |text| {
            (text.starts_with("arn:") && text.contains(":listener/app/")).then(|| text.to_owned())
        }),
        spot_notices: reader.flag(&mut section, "spot_notices"),
        drain_deadline: reader.duration(&mut section, "drain_deadline"),
    };
    check(&aws, settings, section.at, reader);
    reader.finish(section, &[]);
    Some(aws)
}

fn name(reader: &mut Reader<'_>, section: &mut Section, key: &'static str) -> Option<String> {
    reader.parsed(section, key, "a name", None, |text| (!text.trim().is_empty()).then(|| text.to_owned()))
}

pub(super) fn is_bucket_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'.');
    (3..=63).contains(&name.len()) && name.bytes().all(is_allowed)
}

fn check(aws: &Aws, settings: &Settings, at: Position, reader: &mut Reader<'_>) {
    let server = ("a `server` block", settings.server.is_some());
    let client = ("a `client` block", settings.client.is_some());
    let group = ("`autoscaling_group`", aws.autoscaling_group.is_some());
    let seal = ("`seal_key_secret`, which prevents a second cluster", aws.seal_key_secret.is_some());
    let hook = ("`termination_hook`", aws.termination_hook.is_some());
    let any_hook = ("`launch_hook` or `termination_hook`", hook.1 || aws.launch_hook.is_some());
    for (key, is_set, (needed, is_present)) in [
        ("cluster_secret", aws.cluster_secret.is_some(), seal),
        ("seal_key_secret", aws.seal_key_secret.is_some(), server),
        ("management_token_secret", aws.management_token_secret.is_some(), server),
        ("jwks_bucket", aws.jwks_bucket.is_some(), server),
        ("listener", aws.listener.is_some(), server),
        ("autoscaling_group", aws.autoscaling_group.is_some(), any_hook),
        ("launch_hook", aws.launch_hook.is_some(), group),
        ("termination_hook", aws.termination_hook.is_some(), group),
        ("spot_notices", aws.spot_notices == Some(true), client),
        ("drain_deadline", aws.drain_deadline.is_some(), client),
        ("drain_deadline", aws.drain_deadline.is_some(), hook),
    ] {
        if is_set && !is_present {
            reader.problem(at, format!("`{key}` requires {needed}"), None);
        }
    }
    let secrets = [&aws.cluster_secret, &aws.seal_key_secret, &aws.join_token_secret, &aws.management_token_secret];
    let secrets: Vec<&String> = secrets.into_iter().flatten().collect();
    if let Some((_, duplicate)) = secrets.iter().enumerate().find(|(index, name)| secrets[..*index].contains(name)) {
        reader.problem(
            at,
            format!("secret `{duplicate}` is used for two keys"),
            Some("create one for each".to_owned()),
        );
    }
}

#[cfg(test)]
mod tests {
    fn problems(text: &str) -> String {
        crate::read(&[("a.hcl".to_owned(), text.to_owned())]).err().map(|all| all.to_string()).unwrap_or_default()
    }

    #[test]
    fn keys_without_effect_are_rejected() {
        for (role, keys, expected) in [
            ("server", "cluster_secret = \"a\"", "`cluster_secret` requires `seal_key_secret`"),
            ("client", "seal_key_secret = \"a\"", "`seal_key_secret` requires a `server` block"),
            ("client", "jwks_bucket = \"keys\"", "`jwks_bucket` requires a `server` block"),
            ("server", "jwks_bucket = \"s3://keys\"", "expected the name of a bucket"),
            ("server", "spot_notices = true", "`spot_notices` requires a `client` block"),
            ("client", "termination_hook = \"h\"", "`termination_hook` requires `autoscaling_group`"),
            ("client", "drain_deadline = \"1m\"", "`drain_deadline` requires `termination_hook`"),
            ("client", "join_token_secret = \"\"", "expected a name"),
            ("server", "seal_key_secret = \"a\"\njoin_token_secret = \"a\"", "secret `a` is used for two keys"),
        ] {
            let found = problems(&format!("{role} {{}}\naws {{\n{keys}\n}}"));
            assert!(found.contains(expected), "{keys}: {found}");
        }
        assert_eq!(problems("server {}\naws {\ncluster_secret = \"a\"\nseal_key_secret = \"b\"\n}"), "");
    }
}
