//! Resolves references to names, `meta` and `env` in the fields whose values the servers need. Other
//! fields are resolved on the nodes.

use crate::job::{Service, Task, UnknownFields};
use job_validation::SharedValues;
use model::{ConfigKey, ConfigKind, Plugin};
use serde_json::Value;

pub(super) fn resolve_in_task(task: &mut Task, shared: &SharedValues) {
    let mounts =
        task.volume_mounts.iter_mut().flatten().flat_map(|mount| [&mut mount.volume, &mut mount.propagation_mode]);
    let signals = task.templates.iter_mut().flatten().map(|template| &mut template.change_signal);
    resolve(mounts.chain(signals).chain([&mut task.kill_signal]), shared);
    let schema = task.driver.as_deref().and_then(Plugin::parse).map_or(&[][..], Plugin::schema);
    task.config.iter_mut().for_each(|config| resolve_in_config(config, schema, shared));
}

/// Only texts can stay unresolved until a node starts the task.
fn resolve_in_config(config: &mut UnknownFields, schema: &[ConfigKey], shared: &SharedValues) {
    for key in schema {
        match (key.kind, config.get_mut(key.name)) {
            (ConfigKind::Bool | ConfigKind::Integer, Some(Value::String(text))) => *text = shared.resolve(text),
            (
                ConfigKind::Block(inner) | ConfigKind::Blocks(inner) | ConfigKind::BlocksOrList(inner),
                Some(Value::Array(blocks)),
            ) => {
                blocks
                    .iter_mut()
                    .filter_map(Value::as_object_mut)
                    .for_each(|block| resolve_in_config(block, inner, shared));
            }
            _ => {}
        }
    }
}

pub(super) fn resolve_in_service(service: &mut Service, shared: &SharedValues) {
    resolve([&mut service.port_label, &mut service.address_mode, &mut service.on_update], shared);
    for check in service.checks.iter_mut().flatten() {
        resolve([&mut check.name, &mut check.kind, &mut check.protocol, &mut check.port_label], shared);
        resolve([&mut check.initial_status, &mut check.address_mode, &mut check.on_update], shared);
    }
    let Some(sidecar) = service.connect.as_mut().and_then(|connect| connect.sidecar_service.as_mut()) else { return };
    resolve([&mut sidecar.port], shared);
    let Some(proxy) = &mut sidecar.proxy else { return };
    resolve([&mut proxy.local_service_address], shared);
    for upstream in proxy.upstreams.iter_mut().flatten() {
        resolve([&mut upstream.destination_name, &mut upstream.destination_namespace], shared);
        resolve([&mut upstream.datacenter, &mut upstream.local_bind_address], shared);
    }
}

fn resolve<'a>(fields: impl IntoIterator<Item = &'a mut Option<String>>, shared: &SharedValues) {
    fields.into_iter().flatten().for_each(|text| *text = shared.resolve(text));
}
