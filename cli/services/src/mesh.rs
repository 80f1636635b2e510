//! `meshctl mesh`: switches transparent mTLS on and off, and sets how intentions are enforced.

use anyhow::{Result, bail, ensure};
use clap::{Args, Subcommand};
use cli_base::client::{Endpoint, is_transient};
use cli_base::output::{Reply, key_values, table};
use nomad_api::mtls::{Changed, MeshStatus, NodeProblem, Scope, SetAudit, SetMode, SetRevocation};
use std::time::{Duration, Instant};

const STATUS_PATH: &str = "/v1/mesh/mtls";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After this, a command that waits says what for. Nodes name a path that fails after ten seconds.
const EXPLAIN_AFTER: Duration = Duration::from_secs(15);
/// Further nodes are only counted.
const NODES_SHOWN_MAX: usize = 20;

#[derive(Args)]
pub struct ScopeArgs {
    /// Set it for this service only. With `-namespace` alone it is set for that namespace, else for the cluster
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
}

#[derive(Subcommand)]
pub enum Command {
    /// Set whether connections between nodes use mutual TLS, and wait until all nodes have switched
    Mode {
        #[command(flatten)]
        scope: ScopeArgs,
        /// Do not wait for the nodes
        #[arg(long)]
        detach: bool,
        /// How long to wait; the switch continues afterwards
        #[arg(long, default_value = "2m", value_parser = humantime::parse_duration)]
        timeout: Duration,
        /// `permissive` encrypts and accepts plain connections, `strict` refuses them, `inherit` removes the setting
        #[arg(value_parser = ["off", "permissive", "strict", "inherit"])]
        mode: String,
    },
    /// Show the modes, how far they are in effect, and the nodes that hold them up
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Count the connections that intentions would deny, and let them through
    Audit {
        #[command(flatten)]
        scope: ScopeArgs,
        /// `inherit` removes the setting
        #[arg(value_parser = ["on", "off", "inherit"])]
        state: String,
        /// What becomes of the connections that are denied now, in all scopes [default: `keep`, or as in an audit that is under way]
        #[arg(long, value_parser = ["keep", "suspend"])]
        denials: Option<String>,
    },
    /// Set what happens to open connections when intentions no longer allow them
    Revocation {
        /// `keep` is the default
        #[arg(value_parser = ["close", "keep"])]
        action: String,
    },
}

impl ScopeArgs {
    /// The environment's namespace names a service's, but never turns a setting for the cluster into a narrower one.
    fn resolve(self, endpoint: &Endpoint) -> Result<Scope> {
        let namespace = if self.service.is_some() { endpoint.namespace() } else { endpoint.namespace_flag() };
        ensure!(namespace.as_deref() != Some("*"), "invalid namespace `*`: name one, or none for the whole cluster");
        Ok(Scope { namespace, service: self.service })
    }
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::Mode { scope, detach, timeout, mode } => {
            let request = SetMode { scope: scope.resolve(endpoint)?, mode };
            let Changed { index } = endpoint.put(&format!("{STATUS_PATH}/mode"), &request)?;
            println!("Set the mode of {} to {}", label(&request.scope), request.mode);
            if !detach {
                println!("{}", outcome(&wait_until_settled(endpoint, index, &request.scope, timeout)?, &request.scope));
            }
        }
        Command::Status { json } => endpoint.get::<Reply<MeshStatus>>(STATUS_PATH)?.print(json, status_text)?,
        Command::Audit { scope, state, denials } => {
            let keeps_denials = denials.map(|choice| choice == "keep");
            let request = SetAudit { scope: scope.resolve(endpoint)?, audit: state, keeps_denials };
            endpoint.put::<Changed>(&format!("{STATUS_PATH}/audit"), &request)?;
            println!("Set audit mode of {} to {}", label(&request.scope), request.audit);
            if request.audit == "on"
                && !endpoint.get::<MeshStatus>(STATUS_PATH).is_ok_and(|status| status.audit_keeps_denials)
            {
                eprintln!(
                    "Warning: deny intentions are suspended there now; add `-denials keep` to leave them in force"
                );
            }
        }
        Command::Revocation { action } => {
            let closes_revoked = action == "close";
            endpoint.put::<Changed>(&format!("{STATUS_PATH}/revocation"), &SetRevocation { closes_revoked })?;
            let effect = if closes_revoked { "are closed" } else { "stay open" };
            println!("Connections {effect} when intentions no longer allow them");
        }
    }
    Ok(())
}

/// Waits for the change at `index`. It survives an election, as the rollout does.
fn wait_until_settled(endpoint: &Endpoint, index: u64, scope: &Scope, timeout: Duration) -> Result<MeshStatus> {
    let began = Instant::now();
    let mut has_explained = false;
    loop {
        let is_late = began.elapsed() >= timeout;
        match endpoint.get::<MeshStatus>(STATUS_PATH) {
            Err(error) if is_late || !is_transient(&error) => return Err(error),
            Ok(status) if status.index >= index => {
                let (mode, stage) = mode_of(&status, scope);
                let only_operator = status.waiting.iter().all(|node| node.needs_operator);
                // What is left then is another scope's, which old agents hold up.
                if status.settled || mode == stage && only_operator && !status.waiting.is_empty() {
                    return Ok(status);
                }
                let is_held = (mode, stage) == ("strict", "permissive") && only_operator && !status.waiting.is_empty();
                if is_held || is_late {
                    bail!(
                        "{} is {stage} so far, and becomes {mode} when these nodes are ready; see `meshctl mesh \
                         status`\n{}",
                        label(scope),
                        node_table(&status.waiting)
                    );
                }
                if !has_explained && began.elapsed() >= EXPLAIN_AFTER && !status.waiting.is_empty() {
                    eprintln!("Still waiting for\n{}", node_table(&status.waiting));
                    has_explained = true;
                }
            }
            Ok(_) if is_late => bail!("timed out waiting for the leader; see `meshctl mesh status`"),
            Ok(_) | Err(_) => {}
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The mode and the stage that apply to the scope.
fn mode_of<'a>(status: &'a MeshStatus, scope: &Scope) -> (&'a str, &'a str) {
    let mut scopes = std::iter::successors(Some(scope.to_model()), model::MeshScope::parent);
    let found = scopes.find_map(|scope| status.modes.iter().find(|one| one.scope.to_model() == scope));
    found.map_or(("off", "off"), |one| (&one.mode, &one.stage))
}

fn outcome(status: &MeshStatus, scope: &Scope) -> String {
    let mut text = format!("In effect on all nodes: {}", mode_of(status, scope).1);
    if status.plain_connections > 0 {
        let count = status.plain_connections;
        text += &format!("\nEarlier connections that stay plain until they close: {count}");
    }
    text + &section("Nodes with problems", &status.problems)
}

fn status_text(status: MeshStatus) -> String {
    let on = if status.audit_keeps_denials { "on (denials kept)" } else { "on" };
    let audited: Vec<String> = status
        .audit
        .iter()
        .map(|one| format!("{} for {}", if one.audit { on } else { "off" }, label(&one.scope)))
        .collect();
    let summary = key_values(&[
        ("Rollout", if status.settled { "complete" } else { "in progress" }.to_owned()),
        ("Open Plain Connections", status.plain_connections.to_string()),
        ("Audit Mode", if audited.is_empty() { "off".to_owned() } else { audited.join(", ") }),
        ("Revocation", if status.closes_revoked { "close" } else { "keep" }.to_owned()),
    ]);
    let modes = status.modes.iter().map(|one| cells![label(&one.scope), one.mode, one.stage, one.source]);
    let modes = table(["Scope", "Mode", "In Effect", "Set By"], modes);
    let nodes = section("Waiting for", &status.waiting) + &section("Nodes with problems", &status.problems);
    format!("{summary}\n\n{modes}{nodes}")
}

fn section(title: &str, nodes: &[NodeProblem]) -> String {
    if nodes.is_empty() { String::new() } else { format!("\n\n{title}\n{}", node_table(nodes)) }
}

fn node_table(nodes: &[NodeProblem]) -> String {
    let shown = table(["Node", "Reason"], nodes.iter().take(NODES_SHOWN_MAX).map(|one| cells![one.node, one.reason]));
    match nodes.len().saturating_sub(NODES_SHOWN_MAX) {
        0 => shown,
        more => format!("{shown}\nand {more} more; `meshctl mesh status -json` lists all"),
    }
}

fn label(scope: &Scope) -> String {
    match (scope.namespace.as_deref(), &scope.service) {
        (None, None) => "the cluster".to_owned(),
        (Some(namespace), None) => format!("namespace {namespace}"),
        (None | Some("default"), Some(service)) => format!("service {service}"),
        (Some(namespace), Some(service)) => format!("service {namespace}/{service}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli_base::client::mock::recording_api_with;
    use nomad_api::mtls::ScopeMode;

    fn status(index: u64, stage: &str, waiting: &[(&str, bool)]) -> String {
        let mode = "strict".to_owned();
        let source = "setting".to_owned();
        let stage = stage.to_owned();
        let node = |&(node, needs_operator): &(&str, bool)| NodeProblem {
            node: node.to_owned(),
            reason: "why".to_owned(),
            needs_operator,
        };
        let status = MeshStatus {
            index,
            settled: stage == mode && waiting.is_empty(),
            modes: vec![ScopeMode { scope: Scope::default(), mode, source, stage }],
            waiting: waiting.iter().map(node).collect(),
            ..MeshStatus::default()
        };
        serde_json::to_string(&status).unwrap()
    }

    fn wait(statuses: &[String], timeout: Duration) -> Result<MeshStatus> {
        let replies: Vec<_> = statuses.iter().map(|status| ("200 OK", status.as_str())).collect();
        let (endpoint, _requests) = recording_api_with(&replies);
        wait_until_settled(&endpoint, 5, &Scope { namespace: None, service: Some("db".to_owned()) }, timeout)
    }

    #[test]
    fn a_status_from_before_the_change_does_not_end_the_wait() {
        assert_eq!(wait(&[status(4, "strict", &[]), status(5, "strict", &[])], Duration::MAX).unwrap().index, 5);
    }

    #[test]
    fn an_old_agent_ends_the_wait_at_once_and_a_slow_one_at_the_deadline() {
        for (needs_operator, timeout) in [(true, Duration::MAX), (false, Duration::ZERO)] {
            let error = wait(&[status(5, "permissive", &[("n7", needs_operator)])], timeout).unwrap_err().to_string();
            assert!(error.starts_with("service db is permissive so far") && error.contains("n7"), "{error}");
        }
    }
}
