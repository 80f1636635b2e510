//! Join tokens, with which servers, agents and other regions get their first certificate.

use super::Pki;
use super::ca::{self, CaError};
use crate::clock;
use crate::raft::ProposeError;
use crate::util::ErrorChain;
use cluster_state::{Command, JoinToken};
use http_util::HttpError;
use model::{Role, Timestamp};
use pki::Token;
use std::time::Duration;

/// The properties of a join token to create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenRequest {
    pub role: Role,
    pub uses: u32,
    /// `None` means that the token does not expire.
    pub ttl: Option<Duration>,
}

#[derive(Debug, thiserror::Error)]
pub enum CreateTokenError {
    #[error("uses: must be at least 1")]
    NoUses,
    #[error(transparent)]
    Ca(#[from] CaError),
    #[error(transparent)]
    Random(#[from] pki::NoRandomness),
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

impl Pki {
    /// Returns the token's text, which is not stored anywhere, and the record that the catalog keeps.
    pub async fn create_join_token(&self, request: TokenRequest) -> Result<(String, JoinToken), CreateTokenError> {
        if request.uses == 0 {
            return Err(CreateTokenError::NoUses);
        }
        self.authority().await?;
        let ca_digest = self
            .replica
            .snapshot()
            .cluster()
            .established_authority()
            .map(ca::digest)
            .ok_or(CaError::NotBootstrapped)?;
        let token = Token::create(ca_digest, request.role)?;
        let record = JoinToken {
            digest: token.digest(),
            role: request.role,
            uses_left: request.uses,
            expires_at: request.ttl.map_or(Timestamp::NEVER, |ttl| clock::now().plus(ttl)),
            last_user: None,
        };
        self.replica.propose(Command::CreateToken(record.clone())).await?;
        Ok((token.reveal(), record))
    }
}

impl From<CreateTokenError> for HttpError {
    fn from(error: CreateTokenError) -> Self {
        match error {
            CreateTokenError::Propose(error) => error.into(),
            error => Self::internal(ErrorChain(&error).to_string()),
        }
    }
}
