//! Reads the objects of Consul's API.

use super::api::Reader;
use super::object::{Inventory, Kind, Object, links, names, text};
use anyhow::Result;
use cli_base::client::encode;
use cluster_state::store::{KV_VALUE_BYTES_MAX, key_problem};
use serde_json::{Value, json};

/// Built-in policies and the anonymous token have such ids in every cluster.
const BUILT_IN_PREFIX: &str = "00000000-0000-0000-0000-0000000000";

pub fn is_built_in(id: &str) -> bool {
    id.starts_with(BUILT_IN_PREFIX)
}

pub fn read(reader: &Reader<'_>, inventory: &mut Inventory) -> Result<()> {
    read_acl(reader, inventory)?;
    for reply in inventory.listed(Kind::Intention, reader.list(Kind::Intention, "/v1/connect/intentions", None)?) {
        let side = |side: &str| {
            let name = model::namespace::key(text(&reply, &format!("{side}NS")), text(&reply, &format!("{side}Name")));
            let peer = Some(text(&reply, &format!("{side}Peer"))).filter(|peer| !peer.is_empty());
            peer.map_or_else(|| name.to_string(), |peer| format!("{name} of peer {peer}"))
        };
        let id = Kind::Intention.named(&format!("{} => {}", side("Source"), side("Destination")));
        inventory.objects.insert(id, intention(&reply));
    }
    for entry in inventory.listed(Kind::Key, reader.list(Kind::Key, "/v1/kv/?recurse", None)?) {
        let key = text(&entry, "Key");
        let is_large = text(&entry, "Value").trim_end_matches('=').len() * 3 / 4 > KV_VALUE_BYTES_MAX;
        let too_large = || is_large.then(|| format!("its value is larger than {} KiB", KV_VALUE_BYTES_MAX >> 10));
        let problem = key_problem(key).map(|problem| format!("the key {problem}")).or_else(too_large);
        let object = Object::of(&entry, &["Value", "Flags"]).checked(problem.map_or(Ok(()), Err));
        let is_lock = !text(&entry, "Session").is_empty();
        inventory.objects.insert(Kind::Key.named(key), object.unneeded_if(is_lock, "a session holds it as a lock"));
    }
    Ok(())
}

fn intention(reply: &Value) -> Object {
    let is_set = |field: &&str| Object::of(reply, &[field]).body != json!({});
    let unsupported = ["Permissions", "SourcePeer", "SourceSamenessGroup"].into_iter().find(is_set);
    let problem = unsupported.map(|field| match field {
        "Permissions" => "it has Permissions; copy its service-intentions entry with `meshctl config write`".to_owned(),
        _ => format!("{field} is not supported"),
    });
    let namespace = |field: &str| Some(text(reply, field)).filter(|name| *name != model::namespace::DEFAULT);
    Object::of(reply, &["SourceName", "DestinationName", "Action", "Description", "Meta"])
        .with("SourceNS", namespace("SourceNS"))
        .with("DestinationNS", namespace("DestinationNS"))
        .checked(problem.map_or(Ok(()), Err))
}

fn read_acl(reader: &Reader<'_>, inventory: &mut Inventory) -> Result<()> {
    let acl = reader.api.consul_acl();
    for stub in inventory.listed(Kind::ConsulPolicy, reader.list(Kind::ConsulPolicy, &format!("{acl}/policies"), None)?)
    {
        let policy = reader.item(&format!("{acl}/policy/{}", encode(text(&stub, "ID"))), None)?;
        let Some(policy) = policy.filter(|policy| !is_built_in(text(policy, "ID"))) else { continue };
        let object =
            Object::of(&policy, &["Name", "Description", "Rules"]).with("Datacenters", names(&policy["Datacenters"]));
        let object = object.checked(acl::parse_consul_policy(text(&policy, "Rules")).map(drop));
        inventory.objects.insert(Kind::ConsulPolicy.named(text(&policy, "Name")), object);
    }
    for role in inventory.listed(Kind::ConsulRole, reader.list(Kind::ConsulRole, &format!("{acl}/roles"), None)?) {
        let object = with_grants(Object::of(&role, &["Name", "Description"]), &role);
        inventory.objects.insert(Kind::ConsulRole.named(text(&role, "Name")), object);
    }
    let tokens = inventory.listed(Kind::ConsulToken, reader.list(Kind::ConsulToken, &format!("{acl}/tokens"), None)?);
    for stub in tokens {
        let accessor = text(&stub, "AccessorID");
        if stub["Legacy"] == true && !is_built_in(accessor) {
            let reason = "it is a legacy token; give it policies with `consul acl token update -upgrade-legacy`";
            inventory.objects.insert(Kind::ConsulToken.named(accessor), Object::default().checked(Err(reason)));
        } else if let Some(reply) = reader.item(&format!("{acl}/token/{}", encode(accessor)), None)? {
            inventory.objects.extend(token(&reply).map(|object| (Kind::ConsulToken.named(accessor), object)));
        }
    }
    Ok(())
}

/// `None` for the anonymous token, unless it has rights.
fn token(reply: &Value) -> Option<Object> {
    let roles = names(&reply["Roles"]);
    let mut object = with_grants(Object::of(reply, &[]), reply).with("Roles", links(&roles));
    object.requires.extend(roles.iter().map(|name| Kind::ConsulRole.named(name)));
    let accessor = text(reply, "AccessorID");
    if is_built_in(accessor) {
        return (object.body != json!({}))
            .then(|| object.with("AccessorID", accessor).with("Description", text(reply, "Description")));
    }
    let object = object.with("AccessorID", accessor).with("Description", text(reply, "Description"));
    Some(object.with("Local", reply["Local"].clone()).with_token_fields(reply))
}

/// Adds the policies and identities of a token or a role.
fn with_grants(mut object: Object, reply: &Value) -> Object {
    let linked = reply["Policies"].as_array().into_iter().flatten().cloned();
    let (built_in, others): (Vec<Value>, Vec<Value>) = linked.partition(|link| is_built_in(text(link, "ID")));
    let others = names(&others.into());
    object.requires.extend(others.iter().map(|name| Kind::ConsulPolicy.named(name)));
    // Built-in policies can be renamed.
    let by_id = built_in.iter().map(|link| json!({ "ID": link["ID"] }));
    let object = object.with("Policies", sorted(by_id.chain(others.iter().map(|name| json!({ "Name": name })))));
    let identities: [(&str, &[&str]); 3] = [
        ("ServiceIdentities", &["ServiceName"]),
        ("NodeIdentities", &["NodeName", "Datacenter"]),
        ("TemplatedPolicies", &["TemplateName", "TemplateVariables"]),
    ];
    identities.into_iter().fold(object, |object, (list, fields)| {
        let identity = |one: &Value| Object::of(one, fields).with("Datacenters", names(&one["Datacenters"])).body;
        object.with(list, sorted(reply[list].as_array().into_iter().flatten().map(identity)))
    })
}

fn sorted(items: impl Iterator<Item = Value>) -> Vec<Value> {
    let mut items: Vec<Value> = items.collect();
    items.sort_by_cached_key(Value::to_string);
    items
}
