//! Writes the intentions that keep a project's networks separate. Those of operators stay as they are.

use super::record::Deployed;
use anyhow::{Context, Result};
use cli_base::client::encode;
use compose::{Intention, Plan, Service, dns_label};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// Begins the description of each of ours. The name of its service follows.
const MARK: &str = "Compose service ";

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Networks {
    /// Every job reaches every service.
    Shared,
    /// Nobody is denied yet, because some running instances lack the identities of their networks.
    Separating,
    Separate,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Stored {
    #[serde(rename = "SourceNS")]
    source_namespace: String,
    source_name: String,
    source_peer: String,
    #[serde(rename = "DestinationNS")]
    destination_namespace: String,
    destination_name: String,
    action: String,
    description: String,
}

/// Those that open an existing name to a further network, each with its service.
pub(super) struct AddedIntentions(Vec<(String, Intention)>);

/// Adds and corrects the intentions of these services.
pub(super) fn write(deployed: &Deployed, services: &[&Service], networks: Networks) -> Result<AddedIntentions> {
    let mut added = AddedIntentions(Vec::new());
    if networks == Networks::Shared {
        return Ok(added);
    }
    let stored = list(deployed)?;
    for service in services {
        for wanted in &service.intentions {
            let action = if wanted.allows || networks == Networks::Separating { "allow" } else { "deny" };
            let found = stored.iter().find(|one| one.is_between(wanted));
            if found.is_some_and(|found| found.action == action || !found.description.starts_with(MARK)) {
                continue;
            }
            let body = json!({ "Action": action, "Description": format!("{MARK}{}", service.name) });
            let written = deployed
                .endpoint
                .put::<IgnoredAny>(&url(deployed, wanted.source.as_deref(), &wanted.destination), &body);
            written.with_context(|| {
                format!("failed to write the intentions of `{}`, which separate the networks", service.name)
            })?;
            if found.is_none()
                && wanted.source.is_some()
                && stored.iter().any(|one| one.destination_name == wanted.destination)
            {
                added.0.push((service.name.clone(), wanted.clone()));
            }
        }
    }
    Ok(added)
}

impl AddedIntentions {
    /// The version that goes on running must not be open to the networks of one that has failed.
    pub fn withdraw(&self, deployed: &Deployed, service: &str) -> Result<()> {
        for (_, intention) in self.0.iter().filter(|(name, _)| name == service) {
            let deleted = deployed.endpoint.delete::<IgnoredAny>(&url(
                deployed,
                intention.source.as_deref(),
                &intention.destination,
            ));
            deleted.with_context(|| format!("failed to delete an intention of `{service}`"))?;
        }
        Ok(())
    }
}

/// Deletes the intentions of the services that `is_settled`, except those that a service of `plan` has.
pub(super) fn prune(deployed: &Deployed, plan: Option<&Plan>, is_settled: impl Fn(&str) -> bool) -> Result<()> {
    let mut obsolete = list(deployed)?;
    obsolete.retain(|one| {
        let mut wanted = plan.iter().flat_map(|plan| &plan.services).flat_map(|service| &service.intentions);
        one.description.strip_prefix(MARK).is_some_and(&is_settled) && !wanted.any(|wanted| one.is_between(wanted))
    });
    if !obsolete.is_empty() {
        deployed.await_replaced_instances()?;
    }
    for one in obsolete {
        let deleted = deployed.endpoint.delete::<IgnoredAny>(&url(deployed, one.source(), &one.destination_name));
        deleted.with_context(|| format!("failed to delete an intention of `{}`", one.destination_name))?;
    }
    Ok(())
}

/// Those that could be the project's.
fn list(deployed: &Deployed) -> Result<Vec<Stored>> {
    let namespace = dns_label(&deployed.name);
    let mut stored: Vec<Stored> =
        deployed.endpoint.get("/v1/connect/intentions").context("failed to list intentions")?;
    stored.retain(|one| {
        let is_own_source = one.source_peer.is_empty() && (one.source().is_none() || one.source_namespace == namespace);
        is_own_source && one.destination_namespace == namespace
    });
    Ok(stored)
}

fn url(deployed: &Deployed, source: Option<&str>, destination: &str) -> String {
    let namespace = dns_label(&deployed.name);
    let source = source.map_or_else(|| "*".to_owned(), |source| format!("{namespace}/{source}"));
    let destination = format!("{namespace}/{destination}");
    format!("/v1/connect/intentions/exact?source={}&destination={}", encode(&source), encode(&destination))
}

impl Stored {
    fn source(&self) -> Option<&str> {
        Some(self.source_name.as_str()).filter(|name| *name != "*")
    }

    fn is_between(&self, intention: &Intention) -> bool {
        self.source() == intention.source.as_deref() && self.destination_name == intention.destination
    }
}
