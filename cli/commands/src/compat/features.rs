//! The list of features, from the tables that the subsystems themselves decide by.

use super::areas::AREAS;
use crate::tree::Cli;
use crate::{consul, unsupported};
use clap::CommandFactory;
use config::compat::{Dialect, Treatment};
use jobspec::Support;
use serde::Serialize;

pub(super) const WORKS: &str = "works";
pub(super) const NO_EFFECT: &str = "no effect";

/// The kinds of features that are the keys of configuration files.
pub(super) const SETTINGS: [(&str, Dialect); 3] =
    [("setting", Dialect::Nomad), ("consul setting", Dialect::Consul), ("fabio setting", Dialect::Fabio)];

/// A command, route, key or tag of Nomad, Consul or fabio, and whether it is supported.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Feature {
    pub kind: &'static str,
    pub name: String,
    pub support: &'static str,
    pub instead: String,
}

pub(super) fn features() -> Vec<Feature> {
    let mut features = commands();
    features.extend(http_api::routes().into_iter().map(|(route, instead)| feature("route", route, instead)));
    features.extend(jobspec::known_keys().into_iter().map(|(name, support)| match support {
        Support::Supported => feature("job file", name, None),
        Support::Unsupported(instead) => feature("job file", name, Some(&instead)),
        Support::Ignored => Feature { support: NO_EFFECT, ..feature("job file", name, None) },
    }));
    let tags = route_tags::FORMS.into_iter().chain(dataplane::tags::FORMS);
    features.extend(tags.map(|tag| feature("tag", tag.to_owned(), None)));
    for (kind, dialect) in SETTINGS {
        features.extend(config::compat::keys(dialect).into_iter().map(|(name, treatment)| match treatment {
            Treatment::Supported => feature(kind, name, None),
            Treatment::Refused(hint) => feature(kind, name, Some(hint)),
            Treatment::Ignored(reason) => Feature { support: NO_EFFECT, ..feature(kind, name, Some(reason)) },
        }));
    }
    for area in AREAS {
        let row = |text: &str, instead| feature("feature", format!("{}: {}", area.title, without_links(text)), instead);
        features.extend(area.works.iter().map(|text| row(text, None)));
        features.extend(area.not_yet.iter().map(|text| row(text, Some(""))));
    }
    features
}

/// The commands under the names `meshctl` and `nomad`, the flags that they lack, and the commands under the name `consul`.
fn commands() -> Vec<Feature> {
    let mut features = supported_commands(&Cli::command(), "");
    features.extend(unsupported::commands().map(|(name, instead)| feature("command", name.to_owned(), Some(instead))));
    for (commands, flags, reason) in unsupported::FLAGS {
        let names = commands.iter().flat_map(|command| flags.iter().map(move |flag| format!("{command} -{flag}")));
        features.extend(names.map(|name| feature("flag", name, Some(reason))));
    }
    features.extend(consul::supported().into_iter().map(|name| feature("consul command", name, None)));
    let refused = cli_consul::UNSUPPORTED.iter();
    features.extend(refused.map(|(name, reason)| feature("consul command", (*name).to_owned(), Some(reason))));
    features
}

/// `instead`: `None` if the feature is supported, and empty if it has no alternative.
fn feature(kind: &'static str, name: String, instead: Option<&str>) -> Feature {
    let support = match instead {
        None => WORKS,
        Some("") => "not yet",
        Some(_) => "refused",
    };
    Feature { kind, name, support, instead: instead.unwrap_or_default().to_owned() }
}

fn supported_commands(group: &clap::Command, path: &str) -> Vec<Feature> {
    let inner = group.get_subcommands().filter(|command| !command.is_hide_set()).flat_map(|command| {
        let path = format!("{path} {}", command.get_name()).trim_start().to_owned();
        if command.has_subcommands() {
            supported_commands(command, &path)
        } else {
            vec![feature("command", path, None)]
        }
    });
    inner.collect()
}

/// Replaces each `[text](target)` by its text.
fn without_links(markdown: &str) -> String {
    let mut text = markdown.to_owned();
    while let Some((before, after)) = text.split_once("](") {
        let (head, label) = before.rsplit_once('[').unwrap_or((before, ""));
        text = format!("{head}{label}{}", after.split_once(')').map_or("", |(_, rest)| rest));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_become_their_text() {
        assert_eq!(without_links("[a](a.md#x) (`b[0]`) and [c](c.md)"), "a (`b[0]`) and c");
    }

    #[test]
    fn features_come_from_every_subsystem() {
        let all = features();
        let find = |kind: &str, name: &str| {
            let found = all.iter().find(|known| known.kind == kind && known.name == name);
            found.map(|known| known.support)
        };
        for (kind, name, support) in [
            ("command", "job run", "works"),
            ("command", "members", "refused"),
            ("command", "license", "refused"),
            ("flag", "volume delete -secret", "refused"),
            ("consul command", "kv get", "works"),
            ("route", "GET /v1/catalog/services", "works"),
            ("consul setting", "encrypt", "works"),
            ("fabio setting", "proxy.addr", "works"),
            ("feature", "Tasks: `numa`", "not yet"),
            ("route", "GET /v1/jobs", "works"),
            ("job file", "group.count", "works"),
            ("job file", "network.mbits", "no effect"),
            ("tag", "urlprefix-HOST/PATH auth=NAME", "works"),
            ("tag", "urlprefix-HOST/ proto=tcp pxyproto=true", "works"),
            ("tag", "urlprefix-:PORT proto=tcp", "works"),
            ("setting", "client.enabled", "works"),
            ("setting", "ingress.proxy_protocol", "works"),
            ("setting", "enable_debug", "no effect"),
        ] {
            assert_eq!(find(kind, name), Some(support), "{kind} {name}");
        }
    }
}
