//! The Enroll RPC: gives a join token to an agent that proves a join key or certificate, and proves the same in return.

use super::introduction::token_for;
use super::join::JoinGate;
use super::trust::Proofs;
use crate::config::is_valid_name;
use http_util::Endpoints;
use model::Role;
use server_core::util::ErrorChain;
use tonic::Status;
use wire::pb;

pub(crate) async fn on_enroll(
    gate: &JoinGate,
    caller: Option<Endpoints>,
    request: pb::EnrollRequest,
) -> Result<pb::EnrollReply, Status> {
    let pb::EnrollRequest { nonce, name, proofs } = request;
    if nonce.len() != 32 || !is_valid_name(&name) {
        return Err(Status::invalid_argument("name: invalid; expected 1 to 63 letters, digits, `-`, `_` or `.`"));
    }

    // The proofs cover this server's certificate, so that they are of no use to anybody who relays them.
    let leaf = pki::sha256(&gate.pki.credentials().current().leaf);
    let enrollment = pki::Enrollment { nonce: &nonce, leaf, name: &name };
    let proofs = Proofs { mac: Vec::new(), proofs };
    gate.trust.check_caller(Role::Agent, caller, &enrollment.request(), &proofs).await?;

    // The agent has no CA to verify this server with, so the reply proves the secret in return.
    let token = token_for(gate, Role::Agent).await;
    let token = token.ok_or_else(|| Status::unavailable("the server is busy, or no leader is elected; try again"))?;
    let proofs = gate.trust.secrets.prove(&enrollment.reply(&token));
    Ok(pb::EnrollReply { proofs: proofs.map_err(|error| Status::internal(ErrorChain(&error).to_string()))?, token })
}
