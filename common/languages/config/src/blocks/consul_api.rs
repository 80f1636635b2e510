//! `consul_api {}`: how a node appears in Consul's API, and the services and checks that its files define.

use super::listeners::response_headers;
use super::tls::{Tls, tls};
use crate::{Secret, Settings, definitions};
use document::Reader;
use document::Section;
use model::acl::check_secret;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsulApi {
    /// The node's datacenter in Consul's API and in DNS, instead of the one that jobs see.
    pub datacenter: Option<String>,
    /// A UUID.
    pub node_id: Option<String>,
    pub node_meta: BTreeMap<String, String>,
    /// The certificate of `ports.consul_https`.
    pub tls: Option<Tls>,
    /// Whether other machines may use the API without TLS, or without authentication.
    pub allow_insecure_http: bool,
    pub response_headers: BTreeMap<String, String>,
    /// Whether the checks in these files may run commands.
    pub enable_local_script_checks: bool,
    pub script_check_user: Option<String>,
    /// For definitions without a `token`.
    pub registration_token: Option<Secret>,
    pub services: Vec<Definition>,
    pub checks: Vec<Definition>,
}

/// A service or a check. The agent validates its fields, as it does for a registration through the API.
#[derive(Clone, PartialEq, Eq)]
pub struct Definition {
    /// The name of its file.
    pub source: String,
    pub json: String,
}

/// The fields are left out because they may include a token.
impl std::fmt::Debug for Definition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Definition").field("source", &self.source).finish_non_exhaustive()
    }
}

/// Reads the block, and checks it against the ports.
pub(crate) fn consul_api(top: &mut Section, reader: &mut Reader<'_>, settings: &Settings) -> ConsulApi {
    let at = top.position_of("consul_api");
    let api = reader.section(top, "consul_api").map(|section| block(section, reader)).unwrap_or_default();
    if settings.ports.consul_https.is_some() != api.tls.is_some() {
        reader.problem(at, "`ports.consul_https` and `consul_api.tls` with `http = true` must be set together", None);
    }
    api
}

fn block(mut section: Section, reader: &mut Reader<'_>) -> ConsulApi {
    let api = ConsulApi {
        datacenter: reader.text(&mut section, "datacenter"),
        node_id: reader.uuid(&mut section, "node_id"),
        node_meta: reader.text_map(&mut section, "node_meta"),
        tls: tls(&mut section, reader),
        allow_insecure_http: reader.flag(&mut section, "allow_insecure_http").unwrap_or_default(),
        response_headers: response_headers(&mut section, reader, "response_headers"),
        enable_local_script_checks: reader.flag(&mut section, "enable_local_script_checks").unwrap_or_default(),
        script_check_user: reader.text(&mut section, "script_check_user"),
        registration_token: reader
            .checked(&mut section, "registration_token", |text| check_secret(text).map(|()| Secret(text.to_owned()))),
        services: definitions(&mut section, reader, "service"),
        checks: definitions(&mut section, reader, "check"),
    };
    reader.finish(section, &[]);
    api
}

fn definitions(section: &mut Section, reader: &mut Reader<'_>, key: &'static str) -> Vec<Definition> {
    let mut all = Vec::new();
    for entry in section.take(key) {
        match definitions::normalize(entry.value) {
            Ok(found) => all.extend(found.iter().map(|value| Definition {
                source: reader.name_of(value.at.file).to_owned(),
                json: definitions::to_json(value).to_string(),
            })),
            Err(at) => reader.problem(at, format!("`{key}` must be a block with literal values"), None),
        }
    }
    all
}
