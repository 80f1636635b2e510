//! Prints tokens, policies and roles in Consul's layout, from which scripts cut their fields.

use crate::flags::{Arguments, Flag};
use crate::{decoded, indented_json, items, text};
use anyhow::{Result, bail};
use cli_base::output::{lines, print_document};
use serde_json::Value;

pub const OUTPUT: &[Flag] = &[("format=FORMAT", "pretty or json [pretty]"), ("meta", "Also show the hash and indices")];

#[derive(Clone, Copy)]
pub struct Output {
    is_json: bool,
    has_meta: bool,
}

/// The lines for one object.
type Layout = fn(&Value, Output) -> Vec<String>;

impl Output {
    pub fn of(arguments: &Arguments) -> Result<Self> {
        let is_json = match arguments.text("format") {
            None | Some("pretty") => false,
            Some("json") => true,
            Some(other) => bail!("Unknown format: {other}; expected pretty or json"),
        };
        Ok(Self { is_json, has_meta: arguments.is_on("meta") })
    }

    /// Prints an object, or each of a list.
    pub fn print(self, reply: &Value, layout: Layout) -> Result<()> {
        if self.is_json {
            print_document(&indented_json(reply, "    ")?);
            return Ok(());
        }
        let objects = if reply.is_object() { std::slice::from_ref(reply) } else { items(reply) };
        objects.iter().for_each(|object| println!("{}", lines(&layout(object, self))));
        Ok(())
    }

    fn meta(self, object: &Value) -> Vec<(&'static str, String)> {
        let hash = hex::encode(decoded(&object["Hash"]).unwrap_or_default());
        let indices = ["CreateIndex", "ModifyIndex"].map(|field| text(&object[field]));
        let fields = fields!["Hash" => hash, "Create Index" => indices[0], "Modify Index" => indices[1]];
        if self.has_meta { fields } else { Vec::new() }
    }
}

pub fn token(token: &Value, output: Output) -> Vec<String> {
    let present = |label, field: &str| Some((label, text(token.get(field)?))).filter(|(_, value)| !value.is_empty());
    let mut fields = fields!["AccessorID" => text(&token["AccessorID"])];
    fields.extend(present("SecretID", "SecretID"));
    fields.extend(fields!["Description" => text(&token["Description"]), "Local" => token["Local"] == true]);
    fields.extend(present("Auth Method", "AuthMethod"));
    let times = [present("Create Time", "CreateTime"), present("Expiration Time", "ExpirationTime")];
    fields.extend(times.into_iter().flatten().map(|(label, time)| (label, go_time(&time))));
    fields.extend(output.meta(token));
    [labeled(&fields, 18), grants(token), vec![String::new()]].concat()
}

pub fn policy(policy: &Value, output: Output) -> Vec<String> {
    let rules = text(&policy["Rules"]).lines().map(|line| line.replace('\t', "    ")).collect();
    [named(policy, Some(datacenters(policy)), output), vec!["Rules:".to_owned()], rules].concat()
}

pub fn listed_policy(policy: &Value, output: Output) -> Vec<String> {
    as_list_entry(policy, named(policy, Some(datacenters(policy)), output))
}

pub fn role(role: &Value, output: Output) -> Vec<String> {
    [named(role, None, output), grants(role), vec![String::new()]].concat()
}

pub fn listed_role(role: &Value, output: Output) -> Vec<String> {
    as_list_entry(role, [named(role, None, output), grants(role)].concat())
}

pub fn auth_method(method: &Value, output: Output) -> Vec<String> {
    let config = indented_json(&method["Config"], "  ").unwrap_or_default();
    [method_fields(method, output), vec!["Config:".to_owned()], config.lines().map(str::to_owned).collect()].concat()
}

pub fn listed_auth_method(method: &Value, output: Output) -> Vec<String> {
    as_list_entry(method, method_fields(method, output))
}

fn method_fields(method: &Value, output: Output) -> Vec<String> {
    let names = ["Name", "Type", "DisplayName", "Description", "MaxTokenTTL", "TokenLocality"];
    let mut fields = Vec::from(names.map(|field| (field, text(&method[field]))));
    fields.retain(|(field, value)| *field == "Description" || !value.is_empty());
    fields.extend(output.meta(method).into_iter().skip(1));
    labeled(&fields, 15)
}

pub fn binding_rule(rule: &Value, output: Output) -> Vec<String> {
    let names = ["ID", "AuthMethod", "Description", "BindType", "BindName", "Selector"];
    let mut fields = Vec::from(names.map(|field| (field, text(&rule[field]))));
    fields.extend(rule.get("BindVars").map(|variables| ("BindVars", format!("Name={}", text(&variables["Name"])))));
    fields.extend(output.meta(rule).into_iter().skip(1));
    labeled(&fields, 14)
}

pub fn listed_binding_rule(rule: &Value, output: Output) -> Vec<String> {
    let others = binding_rule(rule, output).into_iter().skip(1).map(|line| format!("   {line}"));
    [format!("{}:", text(&rule["ID"]))].into_iter().chain(others).collect()
}

/// The first lines of a policy or role.
fn named(object: &Value, datacenters: Option<String>, output: Output) -> Vec<String> {
    let mut fields = Vec::from(["ID", "Name", "Description"].map(|field| (field, text(&object[field]))));
    fields.extend(datacenters.map(|names| ("Datacenters", names)));
    fields.extend(output.meta(object));
    labeled(&fields, 14)
}

/// In a list, the name is the heading of the other lines.
fn as_list_entry(object: &Value, lines: Vec<String>) -> Vec<String> {
    let others = lines.into_iter().filter(|line| !line.starts_with("Name:")).map(|line| format!("   {line}"));
    [format!("{}:", text(&object["Name"]))].into_iter().chain(others).collect()
}

fn labeled(fields: &[(&str, String)], width: usize) -> Vec<String> {
    fields.iter().map(|(label, value)| format!("{:<width$}{value}", format!("{label}:"))).collect()
}

fn grants(object: &Value) -> Vec<String> {
    let section = |heading: &str, field: &str, line: fn(&Value) -> String| {
        let entries: Vec<String> = items(&object[field]).iter().map(|entry| format!("   {}", line(entry))).collect();
        if entries.is_empty() { entries } else { [vec![format!("{heading}:")], entries].concat() }
    };
    let link = |link: &Value| format!("{} - {}", text(&link["ID"]), text(&link["Name"]));
    let service = |identity: &Value| {
        let datacenters = Some(datacenters(identity)).filter(|names| !names.is_empty());
        format!("{} (Datacenters: {})", text(&identity["ServiceName"]), datacenters.as_deref().unwrap_or("all"))
    };
    let node =
        |identity: &Value| format!("{} (Datacenter: {})", text(&identity["NodeName"]), text(&identity["Datacenter"]));
    [
        section("Policies", "Policies", link),
        section("Roles", "Roles", link),
        section("Service Identities", "ServiceIdentities", service),
        section("Node Identities", "NodeIdentities", node),
    ]
    .concat()
}

fn datacenters(object: &Value) -> String {
    items(&object["Datacenters"]).iter().map(text).collect::<Vec<_>>().join(", ")
}

/// An RFC 3339 time as Go prints it.
fn go_time(time: &str) -> String {
    let format = |time: jiff::Timestamp| time.strftime("%Y-%m-%d %H:%M:%S%.f +0000 UTC").to_string();
    time.parse().map_or_else(|_| time.to_owned(), format)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_token_has_consuls_labels_and_columns() {
        let reply = json!({
            "AccessorID": "a", "SecretID": "s", "CreateTime": "2026-01-02T04:04:05.5+01:00", "Hash": "AP8=",
            "CreateIndex": 3, "ModifyIndex": 4, "ServiceIdentities": [{ "ServiceName": "web" }], "Policies": null,
        });
        let expected = "AccessorID:       a\nSecretID:         s\nDescription:      \nLocal:            false\n\
            Create Time:      2026-01-02 03:04:05.5 +0000 UTC\nHash:             00ff\nCreate Index:     3\n\
            Modify Index:     4\nService Identities:\n   web (Datacenters: all)\n";
        assert_eq!(token(&reply, Output { is_json: false, has_meta: true }).join("\n"), expected);
    }
}
