//! Commands and flags of Nomad and Consul that are not supported. They are rejected by name, so that scripts fail with a
//! reason. Consul's own command line, under the name `consul`, has a list of its own.

use crate::args::positionals;
use clap::CommandFactory;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use cli_base::program::Program;

const NO_GOSSIP: &str =
    "servers do not gossip; `encrypt` only admits machines, so change it in the configuration files";
const OTHER_FORMAT: &str =
    "the stored state has another format; `meshctl operator snapshot inspect` describes a snapshot";
const ENTERPRISE: &str = "it is a feature of Nomad Enterprise";
const AS_CONSUL: &str = "it is one of Consul's commands; run it under the name `consul`";

/// Nomad's commands, each with the reason and what to use instead.
pub const NOMAD: &[(&str, &str)] = &[
    ("alloc pause", ENTERPRISE),
    ("check", "`meshctl operator api /v1/agent/health` fails unless the server or agent is healthy"),
    ("keyring", NO_GOSSIP),
    ("license", ENTERPRISE),
    ("operator client-state", "the stored state has another format; `meshctl node status -self` shows the node"),
    ("operator gossip keyring install", NO_GOSSIP),
    ("operator gossip keyring list", NO_GOSSIP),
    ("operator gossip keyring remove", NO_GOSSIP),
    ("operator gossip keyring use", NO_GOSSIP),
    ("operator raft info", OTHER_FORMAT),
    ("operator raft logs", OTHER_FORMAT),
    ("operator raft state", OTHER_FORMAT),
    ("operator snapshot agent", "servers save snapshots on a schedule themselves; see `server.snapshots`"),
    ("operator snapshot redact", "a snapshot has no keys in the clear: they are sealed under the servers' key"),
    ("operator snapshot state", OTHER_FORMAT),
    ("operator utilization", ENTERPRISE),
    ("recommendation", ENTERPRISE),
    ("sentinel", ENTERPRISE),
    ("setup", "tasks need no setup for the catalog, and the manual's page on Vault has its steps"),
    ("tls", "servers and nodes get certificates from the cluster's own CA; use any CA for the HTTP API"),
    ("volume snapshot", "CSI snapshots are not supported yet; use the storage system's own tools"),
];

/// Consul's commands that the name `meshctl` lacks.
const CONSUL: &[(&str, &str)] = &[
    ("connect", "the service mesh needs no proxy of its own; `meshctl intention` authorizes connections"),
    ("force-leave", "`meshctl server force-leave` removes a server"),
    ("info", "`meshctl agent-info` describes the agent or server"),
    ("join", "`meshctl server join` adds a server; agents find the servers by `servers` in their configuration"),
    ("leave", "`meshctl node drain -enable -self` moves allocations to other nodes; then stop the agent"),
    ("members", "`meshctl server members` lists the servers, `meshctl node status` the nodes"),
    ("peering", "`meshctl region invite` links clusters"),
    ("reload", "`systemctl reload meshctl` sends SIGHUP, which reloads the configuration"),
    ("resource", "Consul's resource API is not supported"),
    ("rtt", AS_CONSUL),
    ("services", "`meshctl service register` and `deregister` manage external instances"),
    ("snapshot", "`meshctl operator snapshot` saves, inspects and restores them"),
    (
        "troubleshoot",
        "`meshctl route trace` shows what this node does with a packet, `meshctl doctor` checks the machine",
    ),
];

const JOB_FILE_COMMANDS: &[&str] = &["job plan", "job run", "job validate"];
const ONE_EXAMPLE: &str = "the examples are the default one, `-docker` and `-raw-exec`";

/// Nomad's flags: the commands that have them, their names, and the reason.
pub const FLAGS: &[(&[&str], &[&str], &str)] = &[
    (JOB_FILE_COMMANDS, &["consul-namespace"], "namespaces are a feature of Consul Enterprise"),
    (JOB_FILE_COMMANDS, &["vault-namespace"], "set `namespace` in the job's `vault` block"),
    (&["job init"], &["connect", "list-templates", "template"], ONE_EXAMPLE),
    (&["monitor", "operator debug"], &["log-include-location"], "log lines have no source locations"),
    (
        &["operator autopilot set-config"],
        &["disable-upgrade-migration", "redundancy-zone-tag", "upgrade-version-tag"],
        ENTERPRISE,
    ),
    (
        &["operator debug"],
        &[
            "consul-ca-cert",
            "consul-ca-path",
            "consul-client-cert",
            "consul-client-key",
            "consul-http-addr",
            "consul-token",
            "consul-token-file",
        ],
        "the same servers hold Consul's state, so the archive covers it",
    ),
    (
        &["operator debug"],
        &["vault-address", "vault-ca-cert", "vault-ca-path", "vault-client-cert", "vault-client-key", "vault-token"],
        "the archive has nothing from Vault; use `vault debug`",
    ),
    (&["volume delete"], &["secret"], "the plugin gets the secrets that the volume was registered with"),
];

/// All unsupported commands, each with the reason.
pub fn commands() -> impl Iterator<Item = (&'static str, &'static str)> {
    NOMAD.iter().chain(CONSUL).copied()
}

/// The error message, if the arguments name an unsupported command or flag.
pub fn command_error(arguments: &[String]) -> Option<String> {
    let program = Program::current();
    for (name, reason) in commands() {
        if is_called(name, arguments) {
            return Some(format!("`{program} {name}` is not supported; {reason}"));
        }
    }
    for (commands, flags, reason) in FLAGS {
        let Some(command) = commands.iter().find(|name| is_called(name, arguments)) else { continue };
        if let Some(flag) = flag_names(arguments).find(|flag| flags.contains(flag)) {
            return Some(format!("-{flag} of `{program} {command}` is not supported; {reason}"));
        }
    }
    None
}

/// The error message for an unknown flag. Most are Nomad's, and no other flag does the same.
pub fn flag_error(error: &clap::Error, arguments: &[String]) -> Option<String> {
    let Some(ContextValue::String(flag)) = error.get(ContextKind::InvalidArg) else { return None };
    let is_flag = flag.starts_with('-') && flag.trim_start_matches('-').starts_with(|c: char| c.is_ascii_alphabetic());
    if error.kind() != ErrorKind::UnknownArgument || !is_flag {
        return None;
    }
    let root = crate::tree::Cli::command();
    let mut name = Program::current().to_string();
    let mut command = &root;
    for word in positionals(arguments) {
        let Some(inner) = command.find_subcommand(word) else { break };
        command = inner;
        name = format!("{name} {word}");
    }
    Some(format!("{flag} is not supported; see `{name} --help`"))
}

/// Whether the positional arguments begin with the words of `command`.
fn is_called(command: &str, arguments: &[String]) -> bool {
    let words = command.split(' ');
    positionals(arguments).take(words.clone().count()).eq(words)
}

/// The name in each `--name` and `--name=value`.
fn flag_names(arguments: &[String]) -> impl Iterator<Item = &str> {
    arguments.iter().filter_map(|word| word.strip_prefix("--")?.split('=').next())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    fn check(line: &str, expected: Option<&str>) {
        let error = command_error(&crate::args::normalize(line.split(' ').map(str::to_owned)));
        assert_eq!(
            error
                .as_deref()
                .and_then(|text| Some(text.split_once(" is not supported; ")?.0.replace('`', "")))
                .as_deref(),
            expected
        );
    }

    #[test]
    fn unsupported_commands_and_flags_are_rejected_by_full_name() {
        check("meshctl volume snapshot create x", Some("meshctl volume snapshot"));
        check("meshctl operator gossip keyring use x", Some("meshctl operator gossip keyring use"));
        check("meshctl operator gossip keyring generate", None);
        check("meshctl init -template=web", Some("-template of meshctl job init"));
        check("meshctl run -vault-namespace a x.hcl", Some("-vault-namespace of meshctl job run"));
    }

    #[test]
    fn the_error_names_the_alternative() {
        let words = ["meshctl", "members"].map(str::to_owned);
        assert!(command_error(&words).expect("an error").contains("`meshctl server members` lists the servers"));
    }

    #[test]
    fn unknown_flags_are_reported_as_unsupported() {
        let error = |line: &str| {
            let arguments = crate::args::normalize(line.split(' ').map(str::to_owned));
            flag_error(&crate::tree::Cli::try_parse_from(&arguments).err()?, &arguments)
        };
        let expected = "--later is not supported; see `meshctl job run --help`";
        assert_eq!(error("meshctl run -later x.hcl").as_deref(), Some(expected));
        assert_eq!(error("meshctl kv put a -5"), None);
        assert_eq!(error("meshctl job status a b"), None);
    }

    #[test]
    fn no_existing_command_is_listed_as_unsupported() {
        let root = crate::tree::Cli::command();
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
