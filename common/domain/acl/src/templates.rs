//! Consul's templated policies. Service and node identities are short for two of them.

/// Stands for the template's only variable.
const NAME: &str = "{{.Name}}";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PolicyTemplate {
    pub name: &'static str,
    /// Keyword, label and policy of each rule.
    rules: &'static [(&'static str, Option<&'static str>, &'static str)],
}

const READ_NODES: (&str, Option<&str>, &str) = ("node_prefix", Some(""), "read");
const READ_SERVICES: (&str, Option<&str>, &str) = ("service_prefix", Some(""), "read");
const READ_AGENTS: (&str, Option<&str>, &str) = ("agent_prefix", Some(""), "read");
const WRITE_SERVICES: (&str, Option<&str>, &str) = ("service_prefix", Some(""), "write");

impl PolicyTemplate {
    pub const SERVICE: Self = Self {
        name: "builtin/service",
        rules: &[
            ("service", Some(NAME), "write"),
            ("service", Some("{{.Name}}-sidecar-proxy"), "write"),
            READ_SERVICES,
            READ_NODES,
        ],
    };
    pub const NODE: Self = Self { name: "builtin/node", rules: &[("node", Some(NAME), "write"), READ_SERVICES] };
    pub const ALL: [Self; 5] = [
        Self { name: "builtin/dns", rules: &[READ_NODES, READ_SERVICES, ("query_prefix", Some(""), "read")] },
        Self::NODE,
        Self {
            name: "builtin/nomad-client",
            rules: &[READ_AGENTS, READ_NODES, WRITE_SERVICES, ("key_prefix", Some(""), "read")],
        },
        Self {
            name: "builtin/nomad-server",
            rules: &[("acl", None, "write"), READ_AGENTS, READ_NODES, WRITE_SERVICES],
        },
        Self::SERVICE,
    ];

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|template| template.name == name)
    }

    pub fn takes_name(&self) -> bool {
        self.rules.iter().any(|(_, label, _)| *label == Some(NAME))
    }

    /// The rules with a placeholder for the name.
    pub fn source(&self) -> String {
        let rules = self.rules.iter().map(|(keyword, label, policy)| match label {
            Some(label) => format!("{keyword} \"{label}\" {{\n  policy = \"{policy}\"\n}}\n"),
            None => format!("{keyword} = \"{policy}\"\n"),
        });
        rules.collect()
    }

    /// The rules for a name. `None` unless it is one of up to 256 lowercase letters and digits, with `-` or `_` between
    /// them; another text could add rules.
    pub fn render(&self, name: &str) -> Option<String> {
        let is_plain = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
        let is_valid = name.len() <= 256
            && name.starts_with(is_plain)
            && name.ends_with(is_plain)
            && name.chars().all(|letter| is_plain(letter) || matches!(letter, '-' | '_'));
        (is_valid || !self.takes_name()).then(|| self.source().replace(NAME, name))
    }
}
