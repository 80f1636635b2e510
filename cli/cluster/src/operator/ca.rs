//! `meshctl operator ca`: the certificate authority of servers and nodes.

use anyhow::{Context, Result};
use clap::Subcommand;
use cli_base::client::Endpoint;
use cli_base::output::{Reply, api_time, key_values, or_empty, table};
use nomad_api::replies::CaStatus;
use serde_json::json;

#[derive(Subcommand)]
pub enum Command {
    /// Show the trusted CAs and the progress of a rotation
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print the shell commands that let another machine reach this server, which needs `server.auto_tls`
    Client,
    /// Replace the CA with a new one, without downtime
    Rotate,
    /// Stop trusting the old CA, of a rotation or of a lost cluster, before its last certificate expires; nodes that missed
    /// the rotation must join again
    Retire,
}

pub fn run(endpoint: &Endpoint, command: &Command) -> Result<()> {
    let reply: Reply<CaStatus> = match command {
        Command::Status { .. } => endpoint.get("/v1/operator/ca")?,
        Command::Client => return print_client_setup(endpoint.get("/v1/operator/ca")?),
        Command::Rotate => endpoint.put("/v1/operator/ca/rotate", &json!({}))?,
        Command::Retire => endpoint.put("/v1/operator/ca/retire", &json!({}))?,
    };
    reply.print(matches!(command, Command::Status { json: true }), describe)
}

fn print_client_setup(status: CaStatus) -> Result<()> {
    let address =
        status.api_address.context("the server issues no certificate; set `auto_tls = true` in its `server` block")?;
    let digest = status.authorities.first().map(|ca| ca.digest.as_str()).unwrap_or_default();
    let file = format!("$HOME/.config/meshctl/ca-{digest:.8}.pem");
    let certificates: String = status.authorities.iter().map(|ca| ca.pem.as_str()).collect();
    println!("mkdir -p \"$HOME/.config/meshctl\"\ncat > \"{file}\" <<'EOF'\n{certificates}EOF");
    println!("export NOMAD_CACERT=\"{file}\" MESHCTL_ADDR='{address}'");
    eprintln!("The client also needs a token in MESHCTL_TOKEN: see `meshctl acl token create`.");
    Ok(())
}

fn describe(status: CaStatus) -> String {
    let rows = status.authorities.into_iter().enumerate();
    let rows = rows.map(|(position, ca)| cells![ca.digest, position == 0, or_empty(ca.valid_until)]);
    let mut authorities = table(["CA", "Active", "Valid Until"], rows);
    if status.inherited_until.is_some() {
        let until = api_time(status.inherited_until);
        authorities += &format!(
            "\n\nServices trust the lost cluster's CA until {until}; `meshctl operator ca retire` ends that now."
        );
    }
    let rotation = match status.rotation.as_deref() {
        None => return authorities,
        Some("announced") => "distributing the new CA; it becomes active once all members trust it".to_owned(),
        Some("issuing") => "the new CA is active; servers are renewing their certificates".to_owned(),
        Some(_) => format!("the old CA is trusted until {}", api_time(status.old_until)),
    };
    let mut fields = vec![("Rotation", rotation)];
    match status.waiting_for {
        None => fields.push(("Waiting For", "unknown (query the leader)".to_owned())),
        Some(members) if members.is_empty() => {}
        Some(members) => fields.push(("Waiting For", members.join(", "))),
    }
    format!("{authorities}\n\n{}", key_values(&fields))
}
