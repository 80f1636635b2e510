//! `Connect.SidecarService` of a registration: as in Consul, it stands for a second service, of kind `connect-proxy`.
//! The agent only registers that service; whoever asks for it runs the proxy. No I/O.

use super::RequestError;
use consul_api::{CONNECT_PROXY, CheckRegistration, ServiceRegistration, pascal_case_keys};
use serde_json::{Map, Value, json};
use std::ops::RangeInclusive;

/// Consul's default range.
const PORTS: RangeInclusive<u16> = 21000..=21255;
const LOCALHOST: &str = "127.0.0.1";

/// The id of a service's sidecar, or its name.
pub fn sidecar_of(service: &str) -> String {
    format!("{service}-sidecar-proxy")
}

/// Removes the sidecar from a registration, and returns it with its defaults. `port_of` gives the port of a registered
/// service by its id, and `is_used` tells whether one has a port.
pub fn split(
    service: &mut ServiceRegistration,
    port_of: impl Fn(&str) -> Option<u16>,
    is_used: impl Fn(u16) -> bool,
) -> Result<Option<ServiceRegistration>, RequestError> {
    service.locally_registered_as_sidecar = false;
    let Some(fields) = take_sidecar(&mut service.connect) else { return Ok(None) };
    let invalid = |reason: &str| RequestError::Sidecar(reason.to_owned());
    let Value::Object(fields) = fields else { return Err(invalid("must be an object")) };
    let mut sidecar: ServiceRegistration =
        super::definitions::read_registration(fields).map_err(|reason| invalid(&format!("is invalid: {reason}")))?;
    if !sidecar.id.is_empty() {
        return Err(invalid("cannot specify an ID as this is managed by the agent"));
    }
    if take_sidecar(&mut sidecar.connect).is_some() {
        return Err(invalid("cannot have a nested SidecarService"));
    }
    let id = if service.id.is_empty() { &service.name } else { &service.id };
    sidecar.id = sidecar_of(id);
    sidecar.locally_registered_as_sidecar = true;
    inherit(&mut sidecar.name, &sidecar_of(&service.name));
    inherit(&mut sidecar.kind, &CONNECT_PROXY.to_owned());
    inherit(&mut sidecar.address, &service.address);
    inherit(&mut sidecar.tags, &service.tags);
    inherit(&mut sidecar.meta, &service.meta);
    inherit(&mut sidecar.locality, &service.locality);
    if sidecar.port == 0 {
        let free = || PORTS.into_iter().find(|port| *port != service.port && !is_used(*port));
        sidecar.port =
            port_of(&sidecar.id).or_else(free).ok_or_else(|| invalid("needs a Port: 21000 to 21255 are used"))?;
    }
    sidecar.proxy = with_destination(std::mem::take(&mut sidecar.proxy), service, id);
    if sidecar.checks.is_empty() && sidecar.check.as_ref().is_none_or(|check| *check == CheckRegistration::default()) {
        sidecar.checks = default_checks(&sidecar, id);
    }
    Ok(Some(sidecar))
}

fn take_sidecar(connect: &mut Map<String, Value>) -> Option<Value> {
    let key = connect.keys().find(|key| key.replace('_', "").eq_ignore_ascii_case("SidecarService"))?.clone();
    connect.remove(&key).filter(|value| !value.is_null())
}

fn inherit<T: Clone + Default + PartialEq>(own: &mut T, from: &T) {
    if *own == T::default() {
        own.clone_from(from);
    }
}

fn with_destination(proxy: Map<String, Value>, service: &ServiceRegistration, id: &str) -> Map<String, Value> {
    let mut proxy = pascal_case_keys(proxy);
    proxy.retain(|_, value| !value.is_null() && *value != "" && *value != 0);
    let local = [("LocalServiceAddress", json!(LOCALHOST)), ("LocalServicePort", json!(service.port))];
    let local = (!proxy.contains_key("LocalServiceSocketPath")).then_some(local).into_iter().flatten();
    let destination = [("DestinationServiceName", json!(service.name)), ("DestinationServiceID", json!(id))];
    for (key, value) in destination.into_iter().chain(local) {
        proxy.entry(key).or_insert(value);
    }
    let upstreams = proxy.get_mut("Upstreams").and_then(Value::as_array_mut).into_iter().flatten();
    for upstream in upstreams.filter_map(Value::as_object_mut) {
        upstream.entry("DestinationType").or_insert(json!("service"));
        upstream.entry("MeshGateway").or_insert(json!({}));
    }
    proxy
}

fn default_checks(sidecar: &ServiceRegistration, service_id: &str) -> Vec<CheckRegistration> {
    let host = sidecar.proxy.get("LocalServiceAddress").and_then(Value::as_str).unwrap_or(LOCALHOST);
    let listening = CheckRegistration {
        name: "Connect Sidecar Listening".to_owned(),
        tcp: if host.contains(':') { format!("[{host}]:{}", sidecar.port) } else { format!("{host}:{}", sidecar.port) },
        interval: "10s".to_owned(),
        ..CheckRegistration::default()
    };
    let aliasing = CheckRegistration {
        name: format!("Connect Sidecar Aliasing {service_id}"),
        alias_service: service_id.to_owned(),
        ..CheckRegistration::default()
    };
    vec![listening, aliasing]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sidecar(fields: Value, known_port: Option<u16>) -> Result<ServiceRegistration, RequestError> {
        let service =
            json!({ "ID": "w1", "Name": "web", "Port": 80, "Tags": ["a"], "Connect": { "sidecar_service": fields } });
        let mut service: ServiceRegistration = serde_json::from_value(service).unwrap();
        let sidecar = split(&mut service, |_| known_port, |port| port == 21000)?;
        assert!(service.connect.is_empty());
        Ok(sidecar.unwrap())
    }

    #[test]
    fn a_sidecar_gets_a_free_port_checks_and_its_destination() {
        let first = sidecar(json!({ "proxy": { "local_service_port": 81 } }), None).unwrap();
        assert_eq!((&*first.id, &*first.name, first.port), ("w1-sidecar-proxy", "web-sidecar-proxy", 21001));
        let proxy = json!({
            "DestinationServiceName": "web", "DestinationServiceID": "w1",
            "LocalServiceAddress": "127.0.0.1", "LocalServicePort": 81,
        });
        assert_eq!((json!(first.proxy), first.tags), (proxy, vec!["a".to_owned()]));
        assert_eq!((&*first.checks[0].tcp, &*first.checks[1].alias_service), ("127.0.0.1:21001", "w1"));
        assert_eq!(sidecar(json!({}), Some(21007)).unwrap().port, 21007, "it keeps its port when registered again");
        assert_eq!(sidecar(json!({ "check": { "ttl": "5s" } }), None).unwrap().checks.len(), 1);
    }

    #[test]
    fn invalid_sidecars_are_refused() {
        for (fields, word) in [
            (json!({ "ID": "x" }), "ID"),
            (json!({ "Connect": { "SidecarService": {} } }), "nested"),
            (json!({ "Prot": 1 }), "Prot"),
            (json!(7), "object"),
        ] {
            let error = sidecar(fields, None).unwrap_err().to_string();
            assert!(error.contains(word), "{error}");
        }
    }
}
