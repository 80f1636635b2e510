//! Reading from an API, whether that of Nomad, of Consul or of this cluster.

use super::object::{Kind, Subject};
use anyhow::{Context, Result};
use cli_base::client::{Endpoint, is_not_found};
use indicatif::ProgressBar;
use serde_json::Value;
use std::io::{BufReader, Read};

/// How APIs say that they have a feature turned off.
const DISABLED: [&str; 2] = ["ACL support disabled", "Connect must be enabled"];

/// Where this cluster's servers have Consul's ACL routes, whose paths are those of Nomad's.
pub const CONSUL_ACL: &str = "/v1/mesh/consul/acl";

pub trait Api {
    /// The body of the reply; `None` if the object or the route does not exist.
    fn fetch(&self, path: &str, namespace: Option<&str>) -> Result<Option<Box<dyn Read + Send>>>;

    /// The path of Consul's ACL routes.
    fn consul_acl(&self) -> &'static str;

    fn json(&self, path: &str, namespace: Option<&str>) -> Result<Option<Value>> {
        let decode = |body| serde_json::from_reader(BufReader::new(body)).context("the reply is not JSON");
        self.fetch(path, namespace).and_then(|body| body.map(decode).transpose()).with_context(|| format!("GET {path}"))
    }
}

impl Api for Endpoint {
    fn fetch(&self, path: &str, namespace: Option<&str>) -> Result<Option<Box<dyn Read + Send>>> {
        match namespace.map_or_else(|| self.clone(), |name| self.with_namespace(name)).open(path) {
            Err(error) if is_not_found(&error) => Ok(None),
            reply => reply.map(Some),
        }
    }

    fn consul_acl(&self) -> &'static str {
        CONSUL_ACL
    }
}

pub fn is_disabled(error: &anyhow::Error) -> bool {
    let text = format!("{error:#}");
    DISABLED.iter().any(|phrase| text.contains(phrase))
}

pub struct Reader<'a> {
    pub api: &'a dyn Api,
    /// Empty: everything.
    pub only: &'a [Subject],
    pub progress: &'a ProgressBar,
}

impl Reader<'_> {
    /// The objects of a kind, as the list has them. `None` if the API has this kind turned off.
    pub fn list(&self, kind: Kind, path: &str, namespace: Option<&str>) -> Result<Option<Vec<Value>>> {
        if !self.only.is_empty() && !self.only.contains(&kind.subject()) {
            return Ok(Some(Vec::new()));
        }
        self.progress.set_message(format!("Reading {}", kind.plural()));
        let items = match self.api.json(path, namespace) {
            Err(error) if is_disabled(&error) => return Ok(None),
            reply => serde_json::from_value::<Option<Vec<Value>>>(reply?.unwrap_or_default()),
        };
        let items = items.with_context(|| format!("GET {path}: the reply is not a list"))?.unwrap_or_default();
        self.progress.set_position(0);
        self.progress.set_length(items.len() as u64);
        Ok(Some(items))
    }

    /// One object of the last list. `None` if it was deleted since.
    pub fn item(&self, path: &str, namespace: Option<&str>) -> Result<Option<Value>> {
        self.progress.inc(1);
        Ok(self.api.json(path, namespace)?.filter(|value| !value.is_null()))
    }
}
