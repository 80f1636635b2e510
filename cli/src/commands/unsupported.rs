//! Commands of Nomad and Consul that are not supported. They are rejected by name, so that scripts fail with a reason.

use clap::CommandFactory;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Unsupported commands for which there is another way, with a hint.
const WITH_ALTERNATIVE: [(&str, &str); 22] = [
    ("agent-info", "`meshctl operator api /v1/agent/self` describes the agent or server"),
    (
        "deployment unblock",
        "deployments are never blocked on other regions; `meshctl deployment resume` resumes a paused one",
    ),
    ("force-leave", "`meshctl operator raft remove-peer` removes a server"),
    ("info", "`meshctl operator api /v1/agent/self` describes the agent or server"),
    ("job tag", "`meshctl job history JOB` lists versions by number, which `job revert` takes"),
    ("join", "`meshctl server join` adds a server; agents find the servers by `servers` in their configuration"),
    ("keygen", "there is no gossip encryption"),
    (
        "keyring",
        "there is no gossip encryption; `meshctl operator keyring` manages the keys that sign workload identities",
    ),
    ("leave", "`meshctl node drain -enable -self` moves allocations to other nodes; then stop the agent"),
    ("login", "`meshctl acl token create` creates a token for -token or MESHCTL_TOKEN"),
    ("logout", "`meshctl acl token delete ACCESSOR` revokes a token"),
    ("members", "`meshctl server members` lists the servers, `meshctl node status` the nodes"),
    ("operator gossip", "there is no gossip; `meshctl server members` lists the servers"),
    ("operator root", "`meshctl operator ca rotate` replaces the certificate authority"),
    ("reload", "`systemctl reload meshctl` sends SIGHUP, which reloads the configuration"),
    ("server force-leave", "`meshctl operator raft remove-peer` removes a server"),
    (
        "service delete",
        "`meshctl service deregister` removes external instances; those of jobs are removed with their job",
    ),
    ("services", "`meshctl service register` and `deregister` manage external instances"),
    ("snapshot", "`meshctl operator snapshot` saves, inspects and restores them"),
    (
        "troubleshoot",
        "`meshctl route trace` shows what this node does with a packet, `meshctl doctor` checks the machine",
    ),
    ("var init", "`meshctl var put PATH NAME=VALUE` needs no file"),
    ("var lock", "`meshctl lock` runs a program while it holds a lock"),
];

/// The other unsupported command names.
const WITHOUT_ALTERNATIVE: [&str; 28] = [
    "acl auth-method",
    "acl binding-rule",
    "alloc pause",
    "connect",
    "debug",
    "eval delete",
    "license",
    "node config",
    "operator client-state",
    "operator debug",
    "operator raft info",
    "operator raft logs",
    "operator raft state",
    "operator snapshot agent",
    "operator snapshot state",
    "operator utilization",
    "peering",
    "recommendation",
    "resource",
    "rtt",
    "secrets",
    "sentinel",
    "server join-peer",
    "session",
    "setup",
    "system reconcile",
    "tls",
    "volume snapshot",
];

/// All unsupported commands, each with what there is instead; that is empty if there is nothing yet.
pub fn commands() -> impl Iterator<Item = (&'static str, &'static str)> {
    WITH_ALTERNATIVE.into_iter().chain(WITHOUT_ALTERNATIVE.map(|name| (name, "")))
}

/// The error message, if the arguments name an unsupported command.
pub fn command_error(arguments: &[String]) -> Option<String> {
    let words: Vec<&str> = crate::commands::args::positionals(arguments).take(3).collect();
    let mut candidates = (1..=words.len()).rev().map(|count| words[..count].join(" "));
    candidates.find_map(|name| {
        let hint = match WITH_ALTERNATIVE.iter().find(|(known, _)| *known == name) {
            Some((_, hint)) => *hint,
            None if WITHOUT_ALTERNATIVE.contains(&name.as_str()) => "see `meshctl --help`",
            None => return None,
        };
        Some(format!("`meshctl {name}` is not supported; {hint}"))
    })
}

/// The error message for an unknown flag. Most are Nomad's, and no other flag does the same.
pub fn flag_error(error: &clap::Error, arguments: &[String]) -> Option<String> {
    let Some(ContextValue::String(flag)) = error.get(ContextKind::InvalidArg) else { return None };
    let is_flag = flag.starts_with('-') && flag.trim_start_matches('-').starts_with(|c: char| c.is_ascii_alphabetic());
    if error.kind() != ErrorKind::UnknownArgument || !is_flag {
        return None;
    }
    let (root, mut name) = (crate::commands::Cli::command(), "meshctl".to_owned());
    let mut command = &root;
    for word in crate::commands::args::positionals(arguments) {
        let Some(inner) = command.find_subcommand(word) else { break };
        command = inner;
        name = format!("{name} {word}");
    }
    Some(format!("{flag} is not supported; see `{name} --help`"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    fn check(line: &str, expected: Option<&str>) {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let expected = expected.map(|name| format!("`meshctl {name}` is not supported; see `meshctl --help`"));
        assert_eq!(command_error(&words), expected);
    }

    #[test]
    fn unsupported_commands_are_rejected_by_full_name() {
        check("meshctl eval delete x", Some("eval delete"));
        check("meshctl operator debug now", Some("operator debug"));
    }

    #[test]
    fn the_error_names_the_alternative() {
        let words = ["meshctl", "members"].map(str::to_owned);
        assert!(command_error(&words).expect("an error").contains("`meshctl server members` lists the servers"));
    }

    #[test]
    fn unknown_flags_are_reported_as_unsupported() {
        let error = |line: &str| {
            let arguments = crate::commands::args::normalize(line.split(' ').map(str::to_owned));
            flag_error(&crate::commands::Cli::try_parse_from(&arguments).err()?, &arguments)
        };
        let expected = "--hcl1 is not supported; see `meshctl job run --help`";
        assert_eq!(error("meshctl run -hcl1 x.hcl").as_deref(), Some(expected));
        assert_eq!(error("meshctl kv put a -5"), None);
        assert_eq!(error("meshctl job status a b"), None);
    }

    #[test]
    fn no_existing_command_is_listed_as_unsupported() {
        let root = crate::commands::Cli::command();
        for (name, _) in commands() {
            let found = name.split(' ').try_fold(&root, |command, word| command.find_subcommand(word));
            assert!(found.is_none(), "`meshctl {name}` exists");
        }
    }

    #[test]
    fn supported_commands_pass() {
        check("meshctl job run x.hcl", None);
        check("meshctl operator raft list-peers", None);
        check("meshctl kv get a", None);
        check("meshctl -namespace ui job status", None);
        check("meshctl route show web", None);
        check("meshctl", None);
    }
}
