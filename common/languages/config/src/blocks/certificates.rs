//! `server { certificates {} }`: where the leader gets certificates for the ingress of all nodes.

use document::Reader;
use document::Section;
use std::path::PathBuf;
use std::time::Duration;

const REFRESH_DEFAULT: Duration = Duration::from_secs(60);
const CERTIFICATES_DEFAULT: usize = 100;
const CERTIFICATES_MAX: usize = 5000;
const ROLE_DEFAULT: &str = "meshctl-certificates";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificates {
    pub acme: Option<Acme>,
    pub vault_kv: Option<VaultKv>,
    pub vault_pki: Option<VaultPki>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acme {
    /// The `https://` URL of the CA's directory.
    pub directory: String,
    pub email: Option<String>,
    /// The CA of the directory's own certificate. `None`: the system's.
    pub ca_file: Option<PathBuf>,
    pub hosts: IssuedHosts,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VaultKv {
    /// The folder with the secrets, without slashes at its ends.
    pub path: String,
    pub role: String,
    pub refresh: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VaultPki {
    /// The endpoint that issues certificates, such as `pki/issue/web`.
    pub path: String,
    pub role: String,
    pub hosts: IssuedHosts,
}

/// The hosts for which a CA is asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuedHosts {
    /// Host names in lower case. `*.example.com` stands for the hosts of routes at any depth below that name.
    pub domains: Vec<String>,
    pub certificates_max: usize,
}

impl IssuedHosts {
    /// Whether `host` is a valid name that `domains` includes.
    pub fn includes(&self, host: &str) -> bool {
        let matches = |domain: &String| domain.strip_prefix('*').map_or(domain == host, |end| host.ends_with(end));
        is_host_name(host) && self.domains.iter().any(matches)
    }
}

pub(crate) fn certificates(server: &mut Section, reader: &mut Reader<'_>) -> Certificates {
    let Some(mut section) = reader.section(server, "certificates") else { return Certificates::default() };
    let certificates = Certificates {
        acme: acme(&mut section, reader),
        vault_kv: vault_kv(&mut section, reader),
        vault_pki: vault_pki(&mut section, reader),
    };
    reader.finish(section, &[]);
    certificates
}

fn acme(parent: &mut Section, reader: &mut Reader<'_>) -> Option<Acme> {
    let mut section = reader.section(parent, "acme")?;
    let hint = require(&section, reader, "directory", "\"https://acme-v02.api.letsencrypt.org/directory\"");
    let directory = reader.parsed(&mut section, "directory", "an https:// URL", hint, https_url);
    let email = reader.parsed(&mut section, "email", "one email address", None, email_address);
    if reader.flag(&mut section, "accept_terms") != Some(true) {
        let hint = Some("it says that you agree to the CA's terms of service".to_owned());
        reader.problem(section.at, "`acme` requires `accept_terms = true`", hint);
    }
    let ca_file = reader.path(&mut section, "ca_file");
    let hosts = hosts(&mut section, reader);
    reader.finish(section, &[]);
    Some(Acme { directory: directory?, email, ca_file, hosts })
}

fn https_url(text: &str) -> Option<String> {
    let rest = text.strip_prefix("https://")?;
    let is_url = !rest.is_empty() && !rest.starts_with('/') && rest.bytes().all(|byte| byte.is_ascii_graphic());
    is_url.then(|| text.to_owned())
}

fn email_address(text: &str) -> Option<String> {
    let (user, host) = text.split_once('@')?;
    let is_user = !user.is_empty() && user.bytes().all(|byte| byte.is_ascii_graphic() && !b",:".contains(&byte));
    (is_user && is_host_name(&host.to_ascii_lowercase())).then(|| text.to_owned())
}

fn vault_kv(parent: &mut Section, reader: &mut Reader<'_>) -> Option<VaultKv> {
    let mut section = reader.section(parent, "vault_kv")?;
    let (path, role) = path_and_role(&mut section, reader, "\"secret/fabio/certs\"");
    let refresh = reader.parsed(&mut section, "refresh", "a duration of at least 1s", None, |text| {
        usertext::scalar::duration(text).ok().filter(|refresh| *refresh >= Duration::from_secs(1))
    });
    reader.finish(section, &[]);
    Some(VaultKv { path: path?, role, refresh: refresh.unwrap_or(REFRESH_DEFAULT) })
}

fn vault_pki(parent: &mut Section, reader: &mut Reader<'_>) -> Option<VaultPki> {
    let mut section = reader.section(parent, "vault_pki")?;
    let (path, role) = path_and_role(&mut section, reader, "\"pki/issue/web\"");
    let hosts = hosts(&mut section, reader);
    reader.finish(section, &[]);
    Some(VaultPki { path: path?, role, hosts })
}

fn path_and_role(section: &mut Section, reader: &mut Reader<'_>, example: &str) -> (Option<String>, String) {
    let hint = require(section, reader, "path", example);
    let path = reader.parsed(section, "path", "a path in Vault", hint, |text| {
        Some(text.trim_matches('/').to_owned()).filter(|path| !path.is_empty() && !path.contains(['?', ':']))
    });
    (path, reader.text(section, "role").unwrap_or_else(|| ROLE_DEFAULT.to_owned()))
}

fn hosts(section: &mut Section, reader: &mut Reader<'_>) -> IssuedHosts {
    let hint = require(section, reader, "domains", "[\"example.com\", \"*.example.com\"]");
    let listed = reader.texts(section, "domains");
    if listed.as_ref().is_some_and(Vec::is_empty) {
        reader.problem(section.at, "`domains` is empty", hint.clone());
    }
    let mut domains = Vec::new();
    for (at, text) in listed.unwrap_or_default() {
        let domain = text.to_ascii_lowercase();
        if is_host_name(&domain.strip_prefix("*.").map_or_else(|| domain.clone(), |end| format!("a.{end}"))) {
            domains.push(domain);
        } else {
            reader.problem(at, format!("invalid domain `{text}`: expected a DNS name in ASCII"), hint.clone());
        }
    }
    let certificates_max = reader.number(section, "max_certificates", 1, CERTIFICATES_MAX);
    IssuedHosts { domains, certificates_max: certificates_max.unwrap_or(CERTIFICATES_DEFAULT) }
}

/// Reports the key if it is missing. Returns the hint, for other problems with the key.
fn require(section: &Section, reader: &mut Reader<'_>, key: &str, example: &str) -> Option<String> {
    let hint = Some(format!("for example {example}"));
    if !section.has(key) {
        reader.problem(section.at, format!("`{}` requires `{key}`", section.name), hint.clone());
    }
    hint
}

/// Whether this is a DNS name in lower case, and not an IP address.
fn is_host_name(name: &str) -> bool {
    name.len() <= 253 && name.split('.').all(is_label) && name.parse::<std::net::IpAddr>().is_err()
}

fn is_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        && label.trim_matches('-') == label
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(block: &str) -> Result<Certificates, String> {
        let files = [("s.hcl".to_owned(), format!("server {{\ncertificates {{\n{block}\n}}\n}}"))];
        crate::read(&files).map(|settings| settings.server.unwrap().certificates).map_err(|error| error.to_string())
    }

    #[test]
    fn acme_has_no_default_for_the_ca_the_terms_or_the_domains() {
        let error = read("acme {}").unwrap_err();
        for key in ["`directory`", "`accept_terms = true`", "`domains`"] {
            assert!(error.contains(&format!("`acme` requires {key}")), "{error}");
        }
        let error = read("acme {\ndirectory = \"http://ca.test\"\ndomains = [\"*\", \"a.*.test\"]\n}").unwrap_err();
        assert!(error.contains("an https:// URL") && error.matches("invalid domain").count() == 2, "{error}");
    }

    #[test]
    fn domains_include_valid_names_only() {
        let block = "vault_pki {\npath = \"/pki/issue/web/\"\ndomains = [\"Shop.test\", \"*.apps.test\"]\n}";
        let VaultPki { path, role, hosts } = read(block).unwrap().vault_pki.unwrap();
        assert_eq!((path.as_str(), role.as_str(), hosts.certificates_max), ("pki/issue/web", ROLE_DEFAULT, 100));
        for host in ["shop.test", "a.apps.test", "b.a.apps.test"] {
            assert!(hosts.includes(host), "{host}");
        }
        for host in ["a.shop.test", "apps.test", "xapps.test", "*.apps.test", "a_b.apps.test", ".apps.test", ""] {
            assert!(!hosts.includes(host), "{host}");
        }
    }
}
