//! Rewrites arguments before they are parsed: Nomad's flags have one dash (`-json`, `-address=…`), ours are
//! accepted with one or two. Also keeps secrets among them out of errors.

use clap::error::{ContextKind, ContextValue};
use clap::{ArgAction, CommandFactory};
use cli_base::program::Program;
use config::CloudQuery;

/// Flags that may come before a program's name and take the next word as their value.
const FLAGS_WITH_VALUE: [&str; 28] = [
    "ca-cert",
    "ca-path",
    "client-cert",
    "client-key",
    "tls-server-name",
    "ttl",
    "delay",
    "max-retry",
    "backoff",
    "address",
    "http-addr",
    "token",
    "namespace",
    "region",
    "task",
    "e",
    "n",
    "name",
    "timeout",
    "try",
    "monitor-retry",
    "template",
    "type",
    "key",
    "prefix",
    "service",
    "tag",
    "state",
];

/// The same before a subcommand of `compose`.
const COMPOSE_FLAGS_WITH_VALUE: [&str; 6] = ["f", "file", "p", "project-name", "env-file", "profile"];

/// Nomad's short names for frequent commands, with the command group that each belongs to.
pub const SHORTCUTS: [(&str, &str); 10] = [
    ("action", "job"),
    ("exec", "alloc"),
    ("fs", "alloc"),
    ("init", "job"),
    ("inspect", "job"),
    ("logs", "alloc"),
    ("plan", "job"),
    ("run", "job"),
    ("stop", "job"),
    ("validate", "job"),
];

/// Nomad's other names for commands, most of them from before it had command groups.
pub const ALIASES: [(&str, &str); 12] = [
    ("alloc-status", "alloc status"),
    ("client-config", "node config"),
    ("debug", "operator debug"),
    ("eval-status", "eval status"),
    ("keygen", "operator gossip keyring generate"),
    ("node-drain", "node drain"),
    ("node-status", "node status"),
    ("operator keygen", "operator gossip keyring generate"),
    ("operator root keyring", "operator keyring"),
    ("server-force-leave", "server force-leave"),
    ("server-join", "server join-peer"),
    ("server-members", "server members"),
];

/// Under the name `meshctl`, `server join` starts a server.
const ALIAS_UNDER_NOMAD: (&str, &str) = ("server join", "server join-peer");

/// The error without the keys to a cloud, which a query for servers may hold.
pub fn redact_secrets(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg] {
        if matches!(error.get(kind), Some(ContextValue::String(text)) if CloudQuery::may_hold_secrets(text)) {
            error.insert(kind, ContextValue::String("…".to_owned()));
        }
    }
    error
}

/// Whether this flag takes the next word as its value.
fn takes_value(word: &str) -> bool {
    word.starts_with('-') && FLAGS_WITH_VALUE.contains(&word.trim_start_matches('-'))
}

/// The arguments without the program's own name, flags and flags' values.
pub fn positionals(arguments: &[String]) -> impl Iterator<Item = &str> {
    positional_indices(arguments).map(|at| arguments[at].as_str())
}

fn positional_indices(arguments: &[String]) -> impl Iterator<Item = usize> {
    let mut is_value = false;
    (1..arguments.len()).filter(move |at| {
        let word = &arguments[*at];
        let is_flag_value = std::mem::replace(&mut is_value, takes_value(word));
        !is_flag_value && !word.starts_with('-')
    })
}

fn expand_shortcut(mut arguments: Vec<String>) -> Vec<String> {
    let command = positional_indices(&arguments).next();
    let short =
        command.and_then(|at| SHORTCUTS.iter().find(|(name, _)| *name == arguments[at]).map(|(_, group)| (at, group)));
    if let Some((at, group)) = short {
        arguments.insert(at, (*group).to_owned());
    }
    arguments
}

fn expand_alias(mut arguments: Vec<String>, program: Program) -> Vec<String> {
    let indices: Vec<usize> = positional_indices(&arguments).take(3).collect();
    for (alias, command) in ALIASES.into_iter().chain((program == Program::Nomad).then_some(ALIAS_UNDER_NOMAD)) {
        let Some(words) = indices.get(..alias.split(' ').count()) else { continue };
        if words.iter().map(|at| arguments[*at].as_str()).eq(alias.split(' ')) {
            words.iter().rev().for_each(|at| drop(arguments.remove(*at)));
            arguments.splice(words[0]..words[0], command.split(' ').map(str::to_owned));
            break;
        }
    }
    arguments
}

/// Replaces an alias, puts the command group before a short name, and turns `-word` into `--word`. Single letters, numbers,
/// everything after `--`, and the command line of a program to run (`alloc exec`, `lock`, `watch`) stay as they are.
/// `-t` is the template for JSON output.
pub fn normalize(arguments: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut verbatim = false;
    // Words that are neither flags nor their values, up to the program to run.
    let mut words: Vec<String> = Vec::new();
    let mut is_value = false;
    let mut read = |argument: String| {
        verbatim |= argument == "--" || is_program_next(&words);
        if verbatim {
            return vec![argument];
        }
        if let Some(rest) = template(&argument, &words) {
            is_value = rest.is_empty();
            return vec!["--json".to_owned(), format!("--template{rest}")];
        }
        match argument.strip_prefix('-') {
            Some(name) => {
                let is_before_compose_verb = matches!(&words[..], [_, group] if group == "compose");
                is_value = takes_value(&argument)
                    || is_before_compose_verb && COMPOSE_FLAGS_WITH_VALUE.contains(&name.trim_start_matches('-'));
            }
            None if !std::mem::take(&mut is_value) => words.push(argument.clone()),
            None => {}
        }
        let argument = with_two_dashes(argument);
        match switch_value(&argument, &words) {
            Some(true) => argument.split('=').take(1).map(str::to_owned).collect(),
            Some(false) => Vec::new(),
            None => vec![argument],
        }
    };
    expand_shortcut(expand_alias(arguments.into_iter().collect(), Program::current()))
        .into_iter()
        .flat_map(&mut read)
        .collect()
}

/// What `--detach=true` sets a switch to. Nomad's and Consul's commands take such a value after every switch; ours are
/// there or not. `words`: the command, as far as it was read.
fn switch_value(argument: &str, words: &[String]) -> Option<bool> {
    let (name, value) = argument.strip_prefix("--")?.split_once('=')?;
    let value = usertext::scalar::go_bool(value).ok()?;
    let root = crate::tree::Cli::command();
    let mut words = words.iter().skip(1);
    let mut command = &root;
    loop {
        let mut flags = command.get_arguments().filter(|flag| flag.get_long() == Some(name));
        if flags.any(|flag| matches!(flag.get_action(), ArgAction::SetTrue)) {
            return Some(value);
        }
        command = command.find_subcommand(words.next()?)?;
    }
}

/// The template given by `-t`. `None` if `-t` is the flag for a terminal of `alloc exec` and `job action`, or one of Docker's.
fn template<'a>(argument: &'a str, words: &[String]) -> Option<&'a str> {
    let command = words.get(1).zip(words.get(2)).map(|(group, verb)| (group.as_str(), verb.as_str()));
    let is_taken = matches!(
        command,
        Some(("alloc", "exec") | ("job", "action") | ("compose", "down" | "logs" | "restart" | "stop" | "up"))
    );
    argument.strip_prefix("-t").filter(|rest| !is_taken && (rest.is_empty() || rest.starts_with('=')))
}

fn is_program_next(words: &[String]) -> bool {
    match words {
        [_, group, verb, _] => matches!((group.as_str(), verb.as_str()), ("alloc", "exec") | ("var", "lock")),
        // Docker's flags can be joined, as in `-it`, so long ones need two dashes there.
        [_, group, verb] if group == "compose" => verb == "exec" || verb == "run",
        [_, verb, _] => verb == "lock" || verb == "watch",
        _ => false,
    }
}

/// Turns `-word` into `--word`.
pub fn with_two_dashes(argument: String) -> String {
    if is_long_with_one_dash(&argument) { format!("-{argument}") } else { argument }
}

fn is_long_with_one_dash(argument: &str) -> bool {
    let Some(name) = argument.strip_prefix('-') else { return false };
    let name = name.split('=').next().unwrap_or_default();
    name.len() > 1 && name.starts_with(|first: char| first.is_ascii_alphabetic())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(input: &[&str], expected: &[&str]) {
        assert_eq!(normalize(input.iter().map(|word| (*word).to_owned())), expected);
    }

    #[test]
    fn errors_redact_cloud_credentials() {
        use clap::Parser;
        let query = "provider=aws secret_access_key=s3cret";
        for input in [vec!["--servers", query], vec!["--servers", "provider=aws tag_key=a tag_value=b", &query[13..]]] {
            let words = ["meshctl", "agent", "run"].into_iter().chain(input);
            let Err(error) = crate::tree::Cli::try_parse_from(words) else { panic!("accepted") };
            let shown = redact_secrets(error).to_string();
            assert!(shown.contains('…') && !shown.contains("s3cret"), "{shown}");
        }
    }

    #[test]
    fn long_flags_may_have_one_dash_or_two() {
        check(&["meshctl", "job", "status", "-json"], &["meshctl", "job", "status", "--json"]);
        check(&["-address=http://a:1", "--json"], &["--address=http://a:1", "--json"]);
        check(&["meshctl", "eval", "list", "-t", "-x"], &["meshctl", "eval", "list", "--json", "--template", "-x"]);
        check(&["meshctl", "eval", "list", "-t=x"], &["meshctl", "eval", "list", "--json", "--template=x"]);
    }

    #[test]
    fn switches_may_have_a_value() {
        check(
            &["meshctl", "-tls-skip-verify=true", "run", "-detach=true", "-output=false", "x.hcl"],
            &["meshctl", "--tls-skip-verify", "job", "run", "--detach", "x.hcl"],
        );
        check(
            &["meshctl", "watch", "-type=service", "-passingonly=true", "-service=true", "a", "-x=true"],
            &["meshctl", "watch", "--type=service", "--passingonly", "--service=true", "a", "-x=true"],
        );
        check(
            &["meshctl", "job", "run", "-detach=1", "-output=False", "x"],
            &["meshctl", "job", "run", "--detach", "x"],
        );
        check(&["meshctl", "job", "plan", "-diff=false", "x"], &["meshctl", "job", "plan", "--diff=false", "x"]);
    }

    #[test]
    fn shortcuts_expand_to_their_command_group() {
        check(&["meshctl", "run", "-detach", "x.hcl"], &["meshctl", "job", "run", "--detach", "x.hcl"]);
        check(
            &["meshctl", "-namespace", "run", "exec", "-t", "1a2b", "ls", "-lah"],
            &["meshctl", "--namespace", "run", "alloc", "exec", "-t", "1a2b", "ls", "-lah"],
        );
        check(
            &["meshctl", "action", "-job", "web", "-t=false", "flush"],
            &["meshctl", "job", "action", "--job", "web", "-t=false", "flush"],
        );
        check(&["meshctl", "server", "init"], &["meshctl", "server", "init"]);
    }

    #[test]
    fn aliases_expand_and_server_join_depends_on_the_name() {
        let expand =
            |line: &str, program| expand_alias(line.split(' ').map(str::to_owned).collect(), program).join(" ");
        assert_eq!(expand("x -region eu node-status -self", Program::Meshctl), "x -region eu node status -self");
        assert_eq!(expand("x operator root keyring list", Program::Nomad), "x operator keyring list");
        assert_eq!(expand("x server join 10.0.0.1", Program::Nomad), "x server join-peer 10.0.0.1");
        assert_eq!(expand("x server join -servers a", Program::Meshctl), "x server join -servers a");
        assert_eq!(expand("x job status debug", Program::Nomad), "x job status debug");
    }

    #[test]
    fn child_command_arguments_are_unchanged() {
        check(
            &["meshctl", "watch", "-type", "keyprefix", "-prefix", "app/", "./apply.sh", "-x"],
            &["meshctl", "watch", "--type", "keyprefix", "--prefix", "app/", "./apply.sh", "-x"],
        );
        check(
            &["meshctl", "lock", "-timeout", "30s", "-verbose", "jobs/report", "ls", "-lah"],
            &["meshctl", "lock", "--timeout", "30s", "--verbose", "jobs/report", "ls", "-lah"],
        );
        check(
            &[
                "meshctl", "-address", "http://a", "alloc", "exec", "-task", "web", "-i=false", "1a2b", "ls", "-lah",
                "-x=y",
            ],
            &[
                "meshctl",
                "--address",
                "http://a",
                "alloc",
                "exec",
                "--task",
                "web",
                "-i=false",
                "1a2b",
                "ls",
                "-lah",
                "-x=y",
            ],
        );
    }

    #[test]
    fn short_flags_numbers_and_arguments_after_two_dashes_are_unchanged() {
        check(&["-f", "-n", "5", "-1x", "-"], &["-f", "-n", "5", "-1x", "-"]);
        check(&["exec", "--", "ls", "-lah"], &["exec", "--", "ls", "-lah"]);
    }
}
