//! What a translation needs to know about the machine, and the go-sockaddr templates that choose among its addresses.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Component, Path, PathBuf};
use template::{Content, Data, Delimiters, Dependency, Fetched, Inputs, InterfaceAddress, RenderOutcome, Template};

#[derive(Clone, Debug, Default)]
pub struct Host {
    pub name: String,
    /// The base of relative paths.
    pub working_dir: PathBuf,
    /// The addresses of the interfaces that are up.
    pub interfaces: Vec<InterfaceAddress>,
    /// For fabio's `${NAME}` and `FABIO_…`.
    pub env: BTreeMap<String, String>,
    pub enforces_selinux: bool,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TemplateError {
    #[error("`{{{{` has no closing `}}}}`")]
    Unterminated,
    #[error("{0}")]
    Failed(String),
    #[error("`{0}` finds nothing on this machine; compare it with `ip addr`")]
    NoMatch(String),
}

impl Host {
    /// Replaces each `{{ … }}` by the result of its pipeline. A pipeline may find nothing if another one finds
    /// something.
    pub(super) fn expand(&self, mut text: &str) -> Result<String, TemplateError> {
        let mut expanded = String::new();
        let mut pipelines = Vec::new();
        let mut has_found = false;
        while let Some((before, rest)) = text.split_once("{{") {
            let (action, after) = rest.split_once("}}").ok_or(TemplateError::Unterminated)?;
            let (before, action) = action.strip_prefix("- ").map_or((before, action), |rest| (before.trim_end(), rest));
            let (action, after) = action.strip_suffix(" -").map_or((action, after), |rest| (rest, after.trim_start()));
            let result = self.evaluate(action)?;
            has_found |= !result.is_empty();
            pipelines.push(action.trim());
            expanded += before;
            expanded += &result;
            text = after;
        }
        match pipelines.first() {
            Some(first) if !has_found => Err(TemplateError::NoMatch((*first).to_owned())),
            _ => Ok((expanded + text).trim().to_owned()),
        }
    }

    fn evaluate(&self, pipeline: &str) -> Result<String, TemplateError> {
        let source = format!("{{{{ sockaddr {} }}}}", serde_json::Value::from(pipeline));
        let template =
            Template::parse(&source, Delimiters::default()).map_err(|error| TemplateError::Failed(error.reason))?;
        let inputs = Inputs { env: &BTreeMap::new(), now: model::Timestamp(0), data: self, error_on_missing_key: true };
        match template.render(&inputs).outcome {
            RenderOutcome::Text(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
            RenderOutcome::Failed(error) => Err(TemplateError::Failed(error.reason)),
            RenderOutcome::Pending(_) => Ok(String::new()),
        }
    }

    /// The address that Nomad and Consul advertise when they listen on all: a private one, if the machine has any.
    pub(super) fn private_address(&self) -> IpAddr {
        let private = self.evaluate("GetPrivateIP").ok().and_then(|text| text.parse::<Ipv4Addr>().ok());
        private.map_or_else(|| self.default_address(), IpAddr::V4)
    }

    /// The IPv4 address of the default route's interface, or else any other, or else loopback.
    pub(super) fn default_address(&self) -> IpAddr {
        let best = self.ipv4().min_by_key(|found| (found.address.addr().is_loopback(), !found.is_default));
        best.map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |found| found.address.addr())
    }

    pub(super) fn interface_with(&self, address: IpAddr) -> Option<&str> {
        let found = self.interfaces.iter().find(|found| found.address.addr() == address);
        found.map(|found| found.interface.as_str()).or(address.is_loopback().then_some("lo"))
    }

    pub(super) fn ipv4(&self) -> impl Iterator<Item = &InterfaceAddress> {
        self.interfaces.iter().filter(|found| found.address.addr().is_ipv4())
    }

    /// A trailing slash is kept, as it marks a directory in `log_file`.
    pub(super) fn absolute(&self, path: &str) -> String {
        if path.starts_with('/') {
            return path.to_owned();
        }
        let components = Path::new(path).components().filter(|component| *component != Component::CurDir);
        let absolute: PathBuf = self.working_dir.components().chain(components).collect();
        format!("{}{}", absolute.display(), if path.ends_with('/') { "/" } else { "" })
    }
}

impl Data for Host {
    fn fetch(&self, wanted: &Dependency) -> Fetched {
        match wanted {
            Dependency::Addresses => Fetched::Found(Content::Addresses(self.interfaces.clone())),
            _ => Fetched::Absent,
        }
    }
}
