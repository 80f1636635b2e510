//! `consul acl role`.

use super::format::{self, OUTPUT, Output};
use super::{BY_ID_OR_NAME, DESCRIPTION, GRANTS, ROLE, grants, merge};
use crate::api::Api;
use crate::flags::Arguments;
use crate::{Command, entries};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "acl role create",
        usage: "",
        summary: "Create a role",
        flags: &[&[("name=NAME", "Its name")], DESCRIPTION, GRANTS, OUTPUT],
        run: create,
    },
    Command { name: "acl role read", usage: "", summary: "Show a role", flags: &[BY_ID_OR_NAME, OUTPUT], run: read },
    Command {
        name: "acl role update",
        usage: "",
        summary: "Change a role; -name renames it",
        flags: &[BY_ID_OR_NAME, DESCRIPTION, GRANTS, &[("no-merge", "Clear what no flag sets")], OUTPUT],
        run: update,
    },
    Command { name: "acl role delete", usage: "", summary: "Delete a role", flags: &[BY_ID_OR_NAME], run: delete },
    Command { name: "acl role list", usage: "", summary: "List roles", flags: &[OUTPUT], run: list },
];

fn create(api: &Api, arguments: &Arguments) -> Result<()> {
    let output = Output::of(arguments)?;
    arguments.text("name").context("Missing required '-name' flag")?;
    let role = with_flags(api, json!({}), arguments)?;
    ensure!(
        entries(&role).values().any(|field| field.is_array()),
        "Cannot create a role without specifying -policy-name, -policy-id, -service-identity, or -node-identity at \
         least once"
    );
    output.print(&ROLE.create(api, &role)?, format::role)
}

fn read(api: &Api, arguments: &Arguments) -> Result<()> {
    Output::of(arguments)?.print(&ROLE.read(api, &ROLE.selected(api, arguments)?)?, format::role)
}

fn update(api: &Api, arguments: &Arguments) -> Result<()> {
    let output = Output::of(arguments)?;
    let id =
        ROLE.full_id(api, arguments.text("id").context("Cannot update a role without specifying the -id parameter")?)?;
    let before = if arguments.is_on("no-merge") { json!({ "ID": id }) } else { ROLE.read(api, &id)? };
    output.print(&ROLE.update(api, &id, &with_flags(api, before, arguments)?)?, format::role)
}

fn delete(api: &Api, arguments: &Arguments) -> Result<()> {
    ROLE.delete(api, &ROLE.selected(api, arguments)?)
}

fn list(api: &Api, arguments: &Arguments) -> Result<()> {
    Output::of(arguments)?.print(&ROLE.list(api)?, format::listed_role)
}

fn with_flags(api: &Api, mut role: Value, arguments: &Arguments) -> Result<Value> {
    let texts = [("Name", arguments.text("name")), ("Description", arguments.text("description"))];
    for (field, text) in texts.into_iter().filter(|(_, text)| text.is_some()) {
        role[field] = text.into();
    }
    for (field, added) in grants(api, arguments, "")?.into_iter().filter(|(_, added)| !added.is_empty()) {
        merge(&mut role[field], added);
    }
    Ok(role)
}
