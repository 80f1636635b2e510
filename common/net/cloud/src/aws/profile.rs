//! Profiles in `~/.aws/config` and `~/.aws/credentials`: their region, and where their credentials come from.

use crate::{CloudError, Variables};
use std::collections::BTreeMap;
use std::path::Path;

/// Longest chain of `source_profile`; also ends cycles.
const ROLES_MAX: usize = 8;
/// Settings that select credentials which cannot be obtained here.
const UNSUPPORTED: [&str; 4] = ["credential_process", "sso_session", "sso_start_url", "mfa_serial"];

type Settings = BTreeMap<String, String>;

/// The content of both files.
pub struct Profiles {
    by_name: BTreeMap<String, Settings>,
    selected: String,
    /// The environment names the profile or the credentials file, so that it must exist.
    is_required: bool,
    /// For messages.
    files: String,
}

/// How to get a profile's credentials: start with `source`, then assume each of `roles`.
#[derive(Debug, PartialEq, Eq)]
pub struct Chain {
    pub source: Source,
    pub roles: Vec<Role>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Source {
    Keys { key: String, secret: String, token: Option<String> },
    WebIdentity { token_file: String, role: Role },
    Environment,
    Container,
    Instance,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Role {
    pub arn: String,
    pub session_name: Option<String>,
    pub external_id: Option<String>,
}

impl Profiles {
    /// Reads the files. They may be missing unless the environment names the credentials file.
    pub fn load(variables: &Variables) -> Result<Self, CloudError> {
        let variable = |name: &str| variables.get(name).filter(|value| !value.is_empty()).cloned();
        // systemd sets no `HOME` for services of root.
        let home = variable("HOME").unwrap_or_else(|| "/root".to_owned());
        let named = variable("AWS_SHARED_CREDENTIALS_FILE");
        let credentials = named.clone().unwrap_or_else(|| format!("{home}/.aws/credentials"));
        let config = variable("AWS_CONFIG_FILE").unwrap_or_else(|| format!("{home}/.aws/config"));
        let read = |file: &str| match std::fs::File::open(file).and_then(usertext::encoding::read) {
            Err(_) if !Path::new(file).exists() && named.as_deref() != Some(file) => Ok(String::new()),
            read => read.map_err(|error| CloudError::Config(format!("failed to read {file}: {error}"))),
        };
        let selected = variable("AWS_PROFILE");
        Ok(Self {
            by_name: parse(&read(&config)?, &read(&credentials)?),
            is_required: named.is_some() || selected.is_some(),
            selected: selected.unwrap_or_else(|| "default".to_owned()),
            files: format!("{credentials} or {config}"),
        })
    }

    pub fn region(&self) -> Option<&str> {
        self.by_name.get(&self.selected)?.get("region").map(String::as_str)
    }

    /// `None` if the profile names no credentials, so that those of the container or instance apply.
    pub fn chain(&self) -> Result<Option<Chain>, CloudError> {
        if !self.is_required && !self.by_name.contains_key(&self.selected) {
            return Ok(None);
        }
        let mut name = self.selected.as_str();
        let mut roles = Vec::new();
        while roles.len() <= ROLES_MAX {
            let invalid = |problem: &str| CloudError::Config(format!("profile [{name}] in {} {problem}", self.files));
            let settings = self.by_name.get(name).ok_or_else(|| invalid("does not exist"))?;
            let source = match step(settings, roles.is_empty()).map_err(|error| invalid(&error.to_string()))? {
                Step::Nothing if roles.is_empty() => return Ok(None),
                Step::Nothing => return Err(invalid("has no credentials, but is named as source_profile")),
                Step::Done(source, role) => {
                    roles.extend(role);
                    source
                }
                Step::Assume(role, next) => {
                    roles.push(role);
                    name = next;
                    continue;
                }
            };
            roles.reverse();
            return Ok(Some(Chain { source, roles }));
        }
        let problem = format!("source_profile forms a cycle or a chain of more than {ROLES_MAX} roles");
        Err(CloudError::Config(format!("profile [{}] in {}: {problem}", self.selected, self.files)))
    }
}

/// What is wrong with a profile, as a predicate that follows its name.
#[derive(Debug, thiserror::Error)]
enum ProfileError {
    #[error("needs both aws_access_key_id and aws_secret_access_key")]
    IncompleteKeys,
    #[error("uses {0}, which is not supported; select another profile with AWS_PROFILE")]
    Unsupported(&'static str),
    #[error(
        "has role_arn and needs either source_profile or credential_source = Environment, EcsContainer or \
         Ec2InstanceMetadata"
    )]
    NoSource,
}

enum Step<'a> {
    Nothing,
    Done(Source, Option<Role>),
    /// Assume the role with the credentials of the named profile.
    Assume(Role, &'a str),
}

/// Interprets one profile. In a source profile keys come before a role, so that a profile can be its own source.
fn step(settings: &Settings, is_selected: bool) -> Result<Step<'_>, ProfileError> {
    let get = |name: &str| settings.get(name).cloned();
    let role = get("role_arn").map(|arn| Role {
        arn,
        session_name: get("role_session_name"),
        external_id: get("external_id"),
    });
    match (get("aws_access_key_id"), get("aws_secret_access_key")) {
        (Some(key), Some(secret)) if role.is_none() || !is_selected => {
            return Ok(Step::Done(Source::Keys { key, secret, token: get("aws_session_token") }, None));
        }
        (Some(_), None) | (None, Some(_)) => return Err(ProfileError::IncompleteKeys),
        _ => {}
    }
    if let Some(name) = UNSUPPORTED.into_iter().find(|name| settings.contains_key(*name)) {
        return Err(ProfileError::Unsupported(name));
    }
    let Some(role) = role else { return Ok(Step::Nothing) };
    if let Some(token_file) = get("web_identity_token_file") {
        return Ok(Step::Done(Source::WebIdentity { token_file, role }, None));
    }
    let source = match (settings.get("source_profile"), get("credential_source").as_deref()) {
        (Some(next), None) => return Ok(Step::Assume(role, next)),
        (None, Some("Environment")) => Source::Environment,
        (None, Some("EcsContainer")) => Source::Container,
        (None, Some("Ec2InstanceMetadata")) => Source::Instance,
        _ => return Err(ProfileError::NoSource),
    };
    Ok(Step::Done(source, Some(role)))
}

/// Merges both files; the credentials file takes precedence. The config file writes `[profile NAME]`, and has other
/// kinds of sections as well.
fn parse(config: &str, credentials: &str) -> BTreeMap<String, Settings> {
    let of_config = sections(config).into_iter().filter_map(|(heading, settings)| {
        let named = heading.split_once([' ', '\t']).filter(|(kind, _)| *kind == "profile");
        Some((named.map(|(_, name)| name.trim()).or(Some(heading).filter(|name| *name == "default"))?, settings))
    });
    let mut by_name: BTreeMap<String, Settings> = BTreeMap::new();
    for (name, settings) in of_config.chain(sections(credentials)) {
        by_name.entry(name.to_owned()).or_default().extend(settings);
    }
    by_name
}

fn sections(text: &str) -> Vec<(&str, Settings)> {
    let mut sections = Vec::new();
    let mut is_nested = false;
    for line in text.trim_start_matches('\u{feff}').lines() {
        let content = line.trim();
        if let Some((heading, _)) = content.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            sections.push((heading.trim(), Settings::new()));
            is_nested = false;
            continue;
        }
        // Indented lines after `s3 =` are settings of that service.
        if content.starts_with(['#', ';']) || (is_nested && line.starts_with([' ', '\t'])) {
            continue;
        }
        let (Some((name, value)), Some((_, settings))) = (content.split_once('='), sections.last_mut()) else {
            continue;
        };
        let value = [" #", "\t#", " ;", "\t;"].iter().fold(value, |value, mark| value.split(mark).next().unwrap_or(""));
        is_nested = value.trim().is_empty();
        if !is_nested {
            settings.insert(name.trim().to_ascii_lowercase(), value.trim().to_owned());
        }
    }
    sections
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "\u{feff}[default]\r\nregion = eu-west-1 # Ireland\r\ns3 =\r\n  region = other\r\n\
        [profile mesh]\naws_access_key_id = overridden\n[sso-session mesh]\nsso_start_url = u\n\
        [profile first]\nrole_arn = r1\nsource_profile = mesh\n[profile second]\nrole_arn = r2\nsource_profile = first\n\
        [profile machine]\nrole_arn = r3\ncredential_source = Ec2InstanceMetadata\n[profile plain]\nregion = r\n\
        [profile cycle]\nrole_arn = r\nsource_profile = cycle\n[profile sso]\nsso_session = mesh\n\
        [profile own]\nrole_arn = r4\nsource_profile = own\n[profile orphan]\nrole_arn = r\n";
    const CREDENTIALS: &str = "[half]\naws_access_key_id = A0\n\
        [default]\r\naws_access_key_id = A1\r\n# aws_access_key_id = A9\r\naws_secret_access_key = s1\r\n\n\
        [mesh]\naws_secret_access_key=s=2\naws_access_key_id=A2\naws_session_token=t2\n\
        [own]\naws_access_key_id = A1\naws_secret_access_key = s1";

    fn profiles(selected: &str) -> Profiles {
        let by_name = parse(CONFIG, CREDENTIALS);
        let selected = selected.to_owned();
        Profiles { by_name, selected, is_required: true, files: "files".to_owned() }
    }

    #[test]
    fn profiles_have_keys_or_roles() {
        let keys = |key: &str, secret: &str, token: Option<&str>| Source::Keys {
            key: key.to_owned(),
            secret: secret.to_owned(),
            token: token.map(str::to_owned),
        };
        let role = |arn: &&str| Role { arn: (*arn).to_owned(), session_name: None, external_id: None };
        for (name, source, roles) in [
            ("default", keys("A1", "s1", None), &[][..]),
            ("mesh", keys("A2", "s=2", Some("t2")), &[]),
            ("second", keys("A2", "s=2", Some("t2")), &["r1", "r2"]),
            ("machine", Source::Instance, &["r3"]),
            ("own", keys("A1", "s1", None), &["r4"]),
        ] {
            let expected = Chain { source, roles: roles.iter().map(role).collect() };
            assert_eq!(profiles(name).chain(), Ok(Some(expected)), "{name}");
        }
        assert_eq!(profiles("plain").chain(), Ok(None));
        assert_eq!(profiles("default").region(), Some("eu-west-1"));
    }

    #[test]
    fn a_profile_that_cannot_be_used_is_not_replaced_by_another_identity() {
        for (name, problem) in [
            ("half", "needs both"),
            ("other", "does not exist"),
            ("cycle", "forms a cycle"),
            ("sso", "uses sso_session, which is not supported"),
            ("orphan", "needs either source_profile"),
        ] {
            let error = profiles(name).chain().expect_err(name).to_string();
            assert!(error.contains(problem), "{error}");
        }
    }

    #[test]
    fn files_may_be_missing_unless_the_environment_asks_for_them() {
        let chain = |variables: &[(&str, &str)]| {
            let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            Profiles::load(&variables.collect())?.chain()
        };
        assert_eq!(chain(&[("HOME", "/none")]), Ok(None));
        for name in ["AWS_PROFILE", "AWS_SHARED_CREDENTIALS_FILE"] {
            assert!(chain(&[("HOME", "/none"), (name, "/none")]).unwrap_err().to_string().contains("/none"));
        }
    }
}
