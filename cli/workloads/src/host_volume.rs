//! `meshctl volume` for dynamic host volumes.

use super::volume_status;
use anyhow::{Context, Result, bail};
use clap::Args;
use cli_base::client::{Endpoint, encode, with_query};
use cli_base::lookup::Access;
use cli_base::output::{Reply, columns, human_bytes, key_values, or_empty, print_json, row, short_id};
use cli_base::prompt;
use cluster_state::HostVolumeRequest;
use model::node::dynamic_volume::{MKDIR_PLUGIN, path_after_deletion};
use nomad_api::{HostVolume, HostVolumeMessage, HostVolumeStub, VolumeStatus};
use serde::de::IgnoredAny;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The node has the volume already, and only has to report it.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// The flags of `create` and `register` that apply to host volumes.
#[derive(Args)]
pub struct PutOptions {
    /// Update the host volume with this ID or ID prefix
    #[arg(long)]
    pub id: Option<String>,
    /// Return without waiting until the host volume is ready
    #[arg(long)]
    detach: bool,
    /// Ignored, for compatibility with Nomad: Sentinel policies are not supported
    #[arg(long, hide = true)]
    policy_override: bool,
}

/// Which host volumes to list.
#[derive(Args)]
pub struct ListOptions {
    /// Only the host volumes of the node with this ID or ID prefix
    #[arg(long, value_name = "ID")]
    node: Option<String>,
    /// Only the host volumes in this node pool
    #[arg(long, value_name = "NAME")]
    node_pool: Option<String>,
}

impl ListOptions {
    pub fn is_set(&self) -> bool {
        self.node.is_some() || self.node_pool.is_some()
    }
}

/// `verb`: `create` or `register`.
pub fn put(endpoint: &Endpoint, verb: &str, mut request: HostVolumeRequest, options: &PutOptions) -> Result<()> {
    let endpoint = &request.namespace.as_ref().map_or_else(|| endpoint.clone(), |name| endpoint.with_namespace(name));
    if let Some(id) = &options.id {
        request.id = Some(find(endpoint, id, Access::Change)?.id.parse()?);
    }
    let message = HostVolumeMessage::from(HostVolume::from(&request));
    let reply: HostVolumeMessage = endpoint.put(&format!("/v1/volume/host/{verb}"), &message)?;
    let id = reply.volume.and_then(|volume| volume.id).context("the response has no volume ID")?;
    let done = if verb == "create" { "Created" } else { "Registered" };
    println!("==> {done} host volume {} with ID {id}", request.spec.name);
    if !options.detach {
        println!(
            "{}",
            describe(&wait_until_ready(endpoint, &id)?, volume_status::fetch(endpoint, Some(&id), None).first())
        );
    }
    if let Some(warning) = reply.warnings.filter(|text| !text.is_empty()) {
        eprintln!("Warning: {warning}");
    }
    Ok(())
}

pub fn delete(endpoint: &Endpoint, id: &str, force: bool) -> Result<()> {
    let HostVolumeStub { id, namespace, .. } = find(endpoint, id, Access::Change)?;
    let endpoint = endpoint.with_namespace(&namespace);
    let volume: HostVolume = endpoint.get(&path_of(&id))?;
    let plugin = volume.plugin_id.unwrap_or_default();
    let kept_for = volume.moves.unwrap_or_default().to_model().keep_old_copy;
    let is_kept = plugin == MKDIR_PLUGIN && !kept_for.is_zero();
    if !is_kept && !plugin.is_empty() {
        confirm_loss(&volume.name.unwrap_or_default())?;
    }
    endpoint.delete::<IgnoredAny>(&format!("{}?force={force}", path_of(&id)))?;
    println!("Successfully deleted volume \"{id}\"!");
    if let Some(path) = volume.host_path.filter(|_| is_kept && volume.state.as_deref() == Some("ready")) {
        let hours = kept_for.as_secs_f64() / 3600.0;
        eprintln!("Its data, if any, stays on its node for {hours:.1} hours, in {}", path_after_deletion(&path));
    }
    Ok(())
}

/// Asks in a terminal, before a plugin destroys a volume's data at once.
pub fn confirm_loss(volume: &str) -> Result<()> {
    let question = format!("Delete all data in volume {volume:?}? This cannot be undone.");
    anyhow::ensure!(!prompt::is_interactive() || prompt::confirm(&question)?, "nothing was changed");
    Ok(())
}

pub fn show(endpoint: &Endpoint, text: &str, json: bool) -> Result<()> {
    let named = volume_status::fetch(endpoint, Some(text), None);
    if !named.is_empty() && named.iter().all(|volume| volume.id.is_empty()) {
        show_static(&named, json);
        return Ok(());
    }
    let HostVolumeStub { id, namespace, .. } = find(endpoint, text, Access::Read)?;
    let endpoint = endpoint.with_namespace(&namespace);
    let status = named
        .into_iter()
        .find(|volume| volume.id == id)
        .or_else(|| volume_status::fetch(&endpoint, Some(&id), None).pop());
    let reply: Reply<HostVolume> = endpoint.get(&path_of(&id))?;
    match &status {
        Some(status) if json => {
            let mut value = reply.json().clone();
            value["Status"] = serde_json::json!(status);
            print_json(&value);
            Ok(())
        }
        _ => reply.print(json, |volume| describe(&volume, status.as_ref())),
    }
}

fn show_static(volumes: &[VolumeStatus], json: bool) {
    if json {
        return print_json(&serde_json::json!(volumes));
    }
    let describe = |volume: &VolumeStatus| {
        let own = fields!["Name" => volume.name, "Type" => "static", "State" => volume.state, "Host Path" => volume.host_path];
        key_values(&[own.to_vec(), volume_status::fields(volume)].concat()) + &claim_section(Some(volume))
    };
    println!("{}", volumes.iter().map(describe).collect::<Vec<_>>().join("\n\n"));
}

pub fn list(endpoint: &Endpoint, options: &ListOptions, json: bool) -> Result<()> {
    let query = [("type", Some("host")), ("node_pool", options.node_pool.as_deref())];
    let filter = options.node.as_ref().map(|node| format!("NodeID matches {}", serde_json::json!(format!("^{node}"))));
    let path = with_query(&with_query("/v1/volumes", query), [("filter", filter.as_deref())]);
    endpoint.get::<Reply<Vec<HostVolumeStub>>>(&path)?.print(json, |volumes| {
        let statuses = volume_status::fetch(endpoint, None, options.node.as_deref());
        let dynamic =
            if volumes.is_empty() { "No dynamic host volumes".to_owned() } else { volume_table(&volumes, &statuses) };
        dynamic + &static_section(if options.node_pool.is_some() { &[] } else { &statuses })
    })
}

/// The volumes whose ID or name has this prefix.
pub fn matches(endpoint: &Endpoint, prefix: &str) -> Result<Vec<HostVolumeStub>> {
    endpoint.get(&format!("/v1/volumes?type=host&prefix={}", encode(prefix)))
}

/// With statuses, it has further columns.
pub fn volume_table(volumes: &[HostVolumeStub], statuses: &[VolumeStatus]) -> String {
    let mut rows = vec![row(["ID", "Name", "Namespace", "Plugin ID", "Node ID", "Node Pool", "State"])];
    for HostVolumeStub { id, name, namespace, plugin_id, node_id, node_pool, state, .. } in volumes {
        rows.push(cells![short_id(id), name, namespace, plugin_id, short_id(node_id), node_pool, state].to_vec());
    }
    if !statuses.is_empty() {
        rows[0].extend(row(["Node", "Used", "Free"]));
        for (row, volume) in rows[1..].iter_mut().zip(volumes) {
            row.extend(volume_status::cells(statuses.iter().find(|status| status.id == volume.id)));
        }
    }
    columns(&rows)
}

/// Empty if there are no static volumes.
pub fn static_section(statuses: &[VolumeStatus]) -> String {
    let volumes: Vec<VolumeStatus> = statuses.iter().filter(|volume| volume.id.is_empty()).cloned().collect();
    if volumes.is_empty() {
        String::new()
    } else {
        format!("\n\nStatic Host Volumes\n{}", volume_status::overview(&volumes))
    }
}

/// A volume is changed only by its ID, of which at least the eight characters that tables show are required: a name
/// such as `db` is also the beginning of IDs.
fn find(endpoint: &Endpoint, text: &str, access: Access) -> Result<HostVolumeStub> {
    let mut volumes = matches(endpoint, text)?;
    if access == Access::Change {
        volumes.retain(|volume| volume.name == text || (text.len() >= 8 && volume.id.starts_with(text)));
    } else if volumes.iter().any(|volume| volume.name == text) {
        volumes.retain(|volume| volume.name == text);
    }
    match volumes.len() {
        0 => bail!("no host volume found with name or ID \"{text}\"; see `meshctl volume status -type host`"),
        1 => Ok(volumes.remove(0)),
        _ => bail!(
            "\"{text}\" matches multiple host volumes:\n{}",
            volume_table(&volumes, &volume_status::fetch(endpoint, Some(text), None))
        ),
    }
}

pub fn path_of(id: &str) -> String {
    format!("/v1/volume/host/{}", encode(id))
}

fn wait_until_ready(endpoint: &Endpoint, id: &str) -> Result<HostVolume> {
    let started = Instant::now();
    loop {
        let volume: HostVolume = endpoint.get(&path_of(id))?;
        match volume.state.as_deref().unwrap_or_default() {
            "ready" => return Ok(volume),
            state if started.elapsed() > READY_TIMEOUT => {
                bail!("host volume {id} is still {state}; see its node's log")
            }
            _ => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

fn describe(volume: &HostVolume, status: Option<&VolumeStatus>) -> String {
    let modes = volume.requested_capabilities.iter().flatten().map(|mode| or_empty(mode.access_mode.as_ref()));
    let own = fields![
        "ID" => or_empty(volume.id.as_ref()),
        "Name" => or_empty(volume.name.as_ref()),
        "Namespace" => or_empty(volume.namespace.as_ref()),
        "Plugin ID" => or_empty(volume.plugin_id.as_ref()),
        "Node ID" => or_empty(volume.node_id.as_ref()),
        "Node Pool" => or_empty(volume.node_pool.as_ref()),
        "Capacity" => human_bytes(volume.capacity_bytes.unwrap_or(0).unsigned_abs()),
        "State" => or_empty(volume.state.as_ref()),
        "Host Path" => or_empty(volume.host_path.as_ref()),
        "Capabilities" => modes.collect::<Vec<_>>().join(", "),
    ];
    let summary = key_values(&[own.to_vec(), status.map(volume_status::fields).unwrap_or_default()].concat())
        + &claim_section(status);
    let Some(allocs) = volume.allocations.as_ref().filter(|allocs| !allocs.is_empty()) else { return summary };
    format!("{summary}\n\nAllocations\n{}", super::alloc::status::alloc_table(allocs))
}

fn claim_section(status: Option<&VolumeStatus>) -> String {
    let claims = status.map(|status| &status.claims).filter(|claims| !claims.is_empty());
    or_empty(claims.map(|claims| format!("\n\nSticky Claims\n{}", volume_status::claim_table(claims))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli_base::client::mock::mock_api;

    #[test]
    fn a_name_is_not_taken_for_the_id_of_a_volume_to_delete() {
        let volumes = r#"[{ "ID": "db01a2b3-0000", "Name": "logs" }, { "ID": "5e6f7a8b-0000", "Name": "db" }]"#;
        let name = |text, access| find(&mock_api("200 OK", volumes), text, access).ok().map(|volume| volume.name);
        assert_eq!(name("db", Access::Read).as_deref(), Some("db"));
        assert_eq!(name("db", Access::Change).as_deref(), Some("db"));
        assert_eq!(name("db01", Access::Change), None);
        assert_eq!(name("db01a2b3", Access::Change).as_deref(), Some("logs"));
    }
}
