//! Renames task-level ports whose labels collide when they move to the group's network.

use crate::syntax::visit_object_and_keys_mut;
use hcl_edit::expr::{Expression, Object};
use hcl_edit::structure::{Attribute, Block, BlockLabel, Body};
use hcl_edit::visit_mut::VisitMut;
use hcl_edit::{Decorated, Ident, Spanned};
use job_validation::legacy::{PortNames, RenamedPort};

/// Renames the ports of a task's networks whose names earlier tasks have taken.
pub(super) fn rename(task: &mut Block, networks: &mut [Block], names: &mut PortNames) {
    let Some(name) = task.labels.first().map(|label| label.as_str().to_owned()) else { return };
    let ports = networks.iter_mut().flat_map(|network| network.body.get_blocks_mut("port"));
    for label in ports.filter_map(|port| port.labels.first_mut()) {
        if let Some(renamed) = names.take(&name, label.as_str()) {
            rename_in(&mut task.body, label.as_str(), &renamed);
            *label = BlockLabel::String(Decorated::new(renamed.label));
        }
    }
}

/// Renames a port wherever its task mentions it.
fn rename_in(task: &mut Body, from: &str, renamed: &RenamedPort) {
    RenameReferences(renamed).visit_body_mut(task);
    for service in task.get_blocks_mut("service") {
        rename_port(&mut service.body, from, &renamed.label);
        for check in service.body.get_blocks_mut("check") {
            rename_port(&mut check.body, from, &renamed.label);
        }
    }
    for config in task.get_blocks_mut("config") {
        rename_published(&mut config.body, from, &renamed.label);
    }
    let mut env = Block::new(Ident::new_unchecked("env"));
    env.body.extend(renamed.env().map(|(name, value)| Attribute::new(Ident::new_unchecked(name), value)));
    task.push(env);
}

fn rename_port(body: &mut Body, from: &str, to: &str) {
    if let Some(mut port) = body.get_attribute_mut("port").filter(|port| port.value.as_str() == Some(from)) {
        *port.value_mut() = Expression::from(to);
    }
}

/// Renames the port among those that the container publishes.
fn rename_published(config: &mut Body, from: &str, to: &str) {
    if let Some(mut ports) = config.get_attribute_mut("ports")
        && let Expression::Array(labels) = ports.value_mut()
    {
        for label in labels.iter_mut().filter(|label| label.as_str() == Some(from)) {
            *label = Expression::from(to);
        }
    }
}

/// Visits everything that may name a variable: references, and texts such as templates.
struct RenameReferences<'n>(&'n RenamedPort);

impl VisitMut for RenameReferences<'_> {
    fn visit_ident_mut(&mut self, name: &mut Decorated<Ident>) {
        let mut text = name.as_str().to_owned();
        self.0.replace_in(&mut text);
        if text != name.as_str() {
            *name.value_mut() = Ident::new_unchecked(text);
        }
    }

    fn visit_string_mut(&mut self, text: &mut Decorated<String>) {
        self.0.replace_in(text.value_mut());
    }

    fn visit_literal_mut(&mut self, text: &mut Spanned<String>) {
        self.0.replace_in(text.value_mut());
    }

    fn visit_object_mut(&mut self, object: &mut Object) {
        visit_object_and_keys_mut(self, object);
    }
}
