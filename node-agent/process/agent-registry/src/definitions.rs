//! Services and checks that configuration files define. Each start and reload replaces them all. They are not stored;
//! only the state of their checks is, so that a restart of the agent takes no traffic from them.
//!
//! With ACLs, a definition needs a token like any registration. It is in effect on the node at once, but is reported to
//! the servers only after one of them has admitted it.

use super::request::{CheckSpec, initial_check, to_node_service, with_defaults};
use super::state::{RegisteredService, Source, State};
use super::{Registry, RequestError, Subject, sidecar};
use agent_core::config::{ConsulConfig, Definition, NomadServerPorts};
use consul_api::{CheckRegistration, ServiceRegistration};
use http_util::read_body;
use model::NodeId;
use model::discovery::builtin::NOMAD;
use model::discovery::validation;
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::watch;

#[derive(Debug, thiserror::Error)]
#[error("{file}: {what}: {reason}")]
pub struct DefinitionError {
    file: String,
    what: String,
    reason: String,
}

/// A definition that needs a server's decision.
#[derive(Clone, PartialEq)]
pub struct Admission {
    pub target: Target,
    pub subject: Subject,
    /// `None`: the agent's default token.
    pub token: Option<String>,
}

/// By id.
#[derive(Clone, Debug, PartialEq)]
pub enum Target {
    Service(String),
    Check(String),
}

#[derive(Default)]
struct Definitions {
    services: Vec<ServiceRegistration>,
    /// Those of the services, and the separate ones.
    checks: Vec<(CheckRegistration, CheckSpec)>,
    admissions: Vec<Admission>,
}

/// Checks the definitions of services and checks, without any I/O.
pub fn validate_definitions(config: &ConsulConfig) -> Result<(), DefinitionError> {
    Definitions::parse(config).map(drop)
}

impl Definitions {
    fn parse(config: &ConsulConfig) -> Result<Self, DefinitionError> {
        let mut all = Self::default();
        for definition in &config.services {
            all.add_service(config, definition)
                .map_err(|reason| DefinitionError::new("service", definition, reason))?;
        }
        for definition in &config.checks {
            all.add_check(config, definition).map_err(|reason| DefinitionError::new("check", definition, reason))?;
        }
        all.services.extend(config.nomad_server.into_iter().flat_map(nomad_services));
        Ok(all)
    }

    fn add_service(&mut self, config: &ConsulConfig, definition: &Definition) -> Result<(), Reason> {
        let (fields, token) = fields_of(config, definition)?;
        let mut request: ServiceRegistration = read_fields(fields)?;
        let is_used = |port| self.services.iter().any(|service| service.port == port);
        let sidecar = sidecar::split(&mut request, |_| None, is_used)?;
        [request]
            .into_iter()
            .chain(sidecar)
            .try_for_each(|request| self.add_registration(config, request, token.clone()))
    }

    fn add_registration(
        &mut self,
        config: &ConsulConfig,
        request: ServiceRegistration,
        token: Option<String>,
    ) -> Result<(), Reason> {
        let (request, checks) = with_defaults(request)?;
        // The address may be a host name, which is resolved later.
        to_node_service(
            &ServiceRegistration { address: String::new(), ..request.clone() },
            "",
            NodeId::from_random(0),
        )?;
        if self.services.len() >= validation::NODE_SERVICES_MAX {
            return Err(RequestError::Limit { what: "services", max: validation::NODE_SERVICES_MAX }.into());
        }
        // As in Consul, the last definition of an id counts.
        let target = Target::Service(request.id.clone());
        self.services.retain(|earlier| earlier.id != request.id);
        self.admissions.retain(|earlier| earlier.target != target);
        for check in checks {
            self.checks.push((check.clone(), CheckSpec::with_scripts(&check, config.script_checks)?));
        }
        self.admissions.push(Admission { target, subject: Some(request.name.clone()), token });
        self.services.push(request);
        Ok(())
    }

    fn add_check(&mut self, config: &ConsulConfig, definition: &Definition) -> Result<(), Reason> {
        let (fields, token) = fields_of(config, definition)?;
        let mut request: CheckRegistration = read_fields(fields)?;
        if request.id.is_empty() {
            request.id.clone_from(&request.name);
        }
        let spec = CheckSpec::with_scripts(&request, config.script_checks)?;
        validation::node_check(&initial_check(&request, spec.kind)).map_err(RequestError::from)?;
        let service = self.services.iter().find(|service| service.id == request.service_id);
        if service.is_none() && !request.service_id.is_empty() {
            return Err(Reason::UnknownService(request.service_id));
        }
        let subject = service.map(|service| service.name.clone());
        self.admissions.push(Admission { target: Target::Check(request.id.clone()), subject, token });
        self.checks.push((request, spec));
        Ok(())
    }

    fn needs_admission(&self, target: &Target) -> bool {
        self.admissions.iter().any(|admission| admission.target == *target)
    }
}

#[derive(Debug, thiserror::Error)]
enum Reason {
    #[error("{0}")]
    Fields(String),
    #[error("no file defines a service with the ID `{0}`; correct service_id")]
    UnknownService(String),
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl DefinitionError {
    fn new(kind: &str, definition: &Definition, reason: Reason) -> Self {
        let fields: Map<String, Value> = serde_json::from_str(&definition.json).unwrap_or_default();
        let named = |wanted: &str| fields.iter().find(|(key, _)| key.eq_ignore_ascii_case(wanted))?.1.as_str();
        let name = named("id").or(named("name"));
        let what = name.map_or_else(|| format!("a {kind}"), |name| format!("{kind} `{name}`"));
        Self { file: definition.source.clone(), what, reason: reason.to_string() }
    }
}

/// The fields as the API names them, apart from their case, and the token to register them with.
fn fields_of(config: &ConsulConfig, definition: &Definition) -> Result<(Map<String, Value>, Option<String>), Reason> {
    let fields = serde_json::from_str(&definition.json).map_err(|error| Reason::Fields(error.to_string()))?;
    let mut fields = with_api_keys(fields);
    let own =
        fields.remove("Token").and_then(|token| token.as_str().map(str::to_owned)).filter(|token| !token.is_empty());
    Ok((with_api_checks(fields), own.or_else(|| config.registration_token.clone())))
}

/// Reads a service whose keys may be written as in configuration files.
pub(super) fn read_registration(fields: Map<String, Value>) -> Result<ServiceRegistration, String> {
    read_fields(with_api_checks(with_api_keys(fields))).map_err(|reason| reason.to_string())
}

/// Moves all checks to `Checks`.
fn with_api_checks(mut fields: Map<String, Value>) -> Map<String, Value> {
    let mut checks = Vec::new();
    for found in [fields.remove("Check"), fields.remove("Checks")].into_iter().flatten() {
        checks.extend(if let Value::Array(several) = found { several } else { vec![found] });
    }
    let convert = |check| if let Value::Object(check) = check { Value::Object(with_api_keys(check)) } else { check };
    checks.retain(|check| !check.is_null() && check.as_object().is_none_or(|fields| !fields.is_empty()));
    if !checks.is_empty() {
        fields.insert("Checks".to_owned(), checks.into_iter().map(convert).collect());
    }
    fields
}

fn with_api_keys(fields: Map<String, Value>) -> Map<String, Value> {
    fields.into_iter().map(|(key, value)| (consul_api::pascal_case(&key), value)).collect()
}

fn read_fields<T: serde::de::DeserializeOwned>(fields: Map<String, Value>) -> Result<T, Reason> {
    read_body(Value::Object(fields).to_string().as_bytes()).map_err(|error| {
        Reason::Fields(error.text().split_once(": ").map_or(error.text(), |(_, cause)| cause).to_owned())
    })
}

/// What a Nomad server registers with the Consul agent of its machine.
fn nomad_services(NomadServerPorts { http, rpc, serf }: NomadServerPorts) -> impl Iterator<Item = ServiceRegistration> {
    [("http", http), ("rpc", Some(rpc)), ("serf", Some(serf))].into_iter().filter_map(|(tag, port)| {
        Some(ServiceRegistration {
            id: format!("_nomad-server-{tag}"),
            name: NOMAD.to_owned(),
            tags: vec![tag.to_owned()],
            port: port?,
            ..ServiceRegistration::default()
        })
    })
}

impl Registry {
    /// Replaces the services and checks of configuration files. Nothing changes if one of them is invalid.
    pub fn define(&self, config: &ConsulConfig) -> Result<(), DefinitionError> {
        let definitions = Definitions::parse(config)?;
        {
            let mut state = self.lock();
            let services: BTreeSet<&str> = definitions.services.iter().map(|service| service.id.as_str()).collect();
            let checks: BTreeSet<&str> = definitions.checks.iter().map(|(check, _)| check.id.as_str()).collect();
            state.remove_definitions_except(&services, &checks);
            definitions.services.iter().for_each(|service| self.define_service(&mut state, &definitions, service));
            definitions.checks.iter().for_each(|check| self.define_check(&mut state, &definitions, check));
            state.forget_dormant();
        }
        self.broadcast();
        self.unsaved.notify_one();
        self.unresolved.notify_one();
        self.admissions.send_replace(definitions.admissions.into());
        Ok(())
    }

    /// The definitions that need a server's decision. It changes whenever they are replaced.
    pub fn admissions(&self) -> watch::Receiver<Arc<[Admission]>> {
        self.admissions.subscribe()
    }

    /// Starts or stops reporting a definition to the servers.
    pub fn admit(&self, target: &Target, is_admitted: bool) {
        self.lock().set_admitted(target, is_admitted);
        self.broadcast();
        self.unsaved.notify_one();
    }

    fn define_service(&self, state: &mut State, all: &Definitions, request: &ServiceRegistration) {
        let (mut request, mut name, given) = self.without_resolving(request.clone()).into_parts();
        state.keep_address(&mut request, &mut name);
        let Ok(service) = to_node_service(&request, &given, self.node_id) else { return };
        let dormant = state.take_dormant(&request.id, &request.name);
        let existing = state.services().get(&request.id).filter(|existing| existing.request.name == request.name);
        let was_admitted = dormant.is_some() || existing.is_some_and(|existing| existing.source.is_reported());
        let is_admitted = was_admitted || !all.needs_admission(&Target::Service(request.id.clone()));
        let (maintenance, checks) = match dormant {
            Some(record) => (record.maintenance, record.checks),
            None => (existing.and_then(|existing| existing.maintenance.clone()), Vec::new()),
        };
        let source = Source::Definition { is_admitted };
        state.insert_service(RegisteredService { request, service, maintenance, name, source });
        self.restore_checks(state, checks);
    }

    fn define_check(&self, state: &mut State, all: &Definitions, (request, spec): &(CheckRegistration, CheckSpec)) {
        if let Err(error) = state.check_limits([request]) {
            return tracing::warn!(check = request.id, %error, "failed to register a check of the configuration");
        }
        let before = state.take_dormant_check(request);
        let existing =
            state.checks().get(&request.id).filter(|existing| existing.request.service_id == request.service_id);
        let was_admitted = before.is_some() || existing.is_some_and(|existing| existing.source.is_reported());
        let is_admitted = was_admitted || !all.needs_admission(&Target::Check(request.id.clone()));
        self.insert_check(state, (request.clone(), spec.clone()), before, Source::Definition { is_admitted });
    }
}
