//! A task's tokens: its workload identities, signed by the servers, and its Vault token, for which the node
//! exchanges one of them. They are renewed while the task runs.
//!
//! ```text
//!  obtain ─► servers sign the identities ─► log in at Vault ─► files and environment
//!  renew  ─► half of a token's time is over ─► renew or replace it ─► replaced? write the file, then restart, signal or nothing
//! ```
//!
//! The agent has copies in a directory in memory that the task does not see. A restarted task, and the next agent,
//! continue with the same tokens.

use super::layout::TaskLayout;
use super::running_task::Reload;
use super::{PrepareFailure, RESTART_PATIENCE, RunningTask, Sources, TaskInputs, fatal, retryable, vault_secrets};
use crate::EventMessage;
use agent_core::util::random::Jitter;
use backoff::Backoff;
use futures::future::join_all;
use model::{OnNewToken, VaultAccess, WorkloadIdentity};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use usertext::one_line;
use vault::{Lease, VaultAuth, VaultClient, VaultError};

/// Where the task finds its Vault token.
const VAULT_FILE: &str = "secrets/vault_token";
/// The name of the agent's copy of the Vault token. No identity can have it.
const VAULT_COPY: &str = "vault.token";

const TOKEN_BYTES_MAX: u64 = 64 << 10;
/// The kind of events in the task's history.
const EVENT_TYPE: &str = "Tokens";

/// Average first delay before a server or Vault is asked again.
const RETRY: Duration = Duration::from_secs(3);
/// First delay after a refusal, as a multiple of the one after an outage.
const REFUSAL_BACKOFF_FACTOR: u32 = 10;
/// After this delay the task history says what is missing.
const MISSING_EVENT_DELAY: Duration = Duration::from_secs(3);
/// Shortest time between two renewals, whatever the token's time is.
const RENEWAL_MIN: Duration = Duration::from_secs(1);
/// The fraction of its TTL after which a non-renewable Vault token is replaced.
const UNRENEWABLE_FRACTION: f64 = 0.85;

/// A task's access to Vault. The token may change while the task runs.
#[derive(Clone)]
pub struct VaultHandle {
    pub vault: VaultClient,
    pub session: watch::Receiver<VaultAuth>,
    /// Between attempts to read a secret.
    pub backoff: Backoff,
}

/// The tokens of one task.
pub struct Tokens {
    inputs: TaskInputs,
    sources: Sources,
    layout: TaskLayout,
    session: watch::Sender<VaultAuth>,
    /// Between attempts. Jittered per task, because all of them may lose Vault at once.
    backoff: Backoff,
}

/// Why a token or secret could not be fetched.
pub enum FetchError {
    /// It may succeed a moment later.
    Transient(String),
    Permanent(PrepareFailure),
}

impl From<VaultError> for FetchError {
    fn from(error: VaultError) -> Self {
        if error.is_transient() {
            Self::Transient(one_line(&error))
        } else {
            Self::Permanent(retryable(one_line(&error)))
        }
    }
}

impl Tokens {
    /// The tokens as an earlier start of the task or the agent left them.
    pub fn load(inputs: &TaskInputs, sources: &Sources, layout: &TaskLayout) -> Self {
        let mut jitter = Jitter::seeded(0).fork(inputs.alloc.id.0.as_u128());
        let tokens = Self {
            inputs: inputs.clone(),
            sources: sources.clone(),
            layout: layout.clone(),
            session: watch::Sender::default(),
            backoff: Backoff::new(RETRY.mul_f64(0.5 + jitter.fraction())),
        };
        let token = tokens.read_copy(VAULT_COPY).unwrap_or_default();
        tokens.session.send_replace(tokens.session_with(token));
        tokens
    }

    pub fn access(&self) -> Option<VaultHandle> {
        self.inputs.task.vault.as_ref()?;
        let vault = self.sources.vault.clone()?;
        Some(VaultHandle { vault, session: self.session.subscribe(), backoff: self.backoff.clone() })
    }

    fn session_with(&self, token: String) -> VaultAuth {
        let requested = self.inputs.task.vault.as_ref().map_or("", |access| &access.namespace);
        let namespace =
            self.sources.vault.as_ref().map_or_else(|| requested.to_owned(), |vault| vault.namespace(requested));
        VaultAuth { namespace, token }
    }

    /// The environment variables with the tokens.
    pub fn env(&self) -> BTreeMap<String, String> {
        let seen = self.identities().filter(|identity| identity.env);
        let mut env: BTreeMap<String, String> =
            seen.filter_map(|identity| Some((identity.variable(), self.read_copy(&identity.name)?))).collect_map();
        let Some(access) = self.access().filter(|_| self.inputs.task.vault.as_ref().is_some_and(|vault| vault.env))
        else {
            return env;
        };
        let session = access.session.borrow().clone();
        // The job may name another address, such as a proxy's.
        if !self.inputs.task.env.contains_key("VAULT_ADDR") {
            let address = access.vault.config().address.as_str().trim_end_matches('/');
            env.insert("VAULT_ADDR".to_owned(), address.to_owned());
        }
        if !session.namespace.is_empty() {
            env.insert("VAULT_NAMESPACE".to_owned(), session.namespace);
        }
        env.insert("VAULT_TOKEN".to_owned(), session.token);
        env
    }

    /// The identities that the task itself can read.
    fn identities(&self) -> impl Iterator<Item = &WorkloadIdentity> {
        self.inputs.task.identities.iter().filter(|identity| identity.env || identity.file.is_some())
    }

    /// Gets all tokens before the task starts, for as long as it takes.
    pub async fn obtain<T: Future<Output = ()>>(
        &self,
        emit: &impl Fn(EventMessage) -> T,
    ) -> Result<(), PrepareFailure> {
        for identity in self.identities() {
            let is_fresh = identity.ttl.is_none() || self.time_to_renewal(identity).is_some_and(|left| !left.is_zero());
            let token = match self.read_copy(&identity.name).filter(|_| is_fresh) {
                Some(token) => token,
                None => {
                    let what = format!("identity {}", identity.name);
                    let kept = self.read_copy(&identity.name);
                    let token =
                        self.fetch_or(kept.clone(), &what, emit, || self.fetch_identity(&identity.name)).await?;
                    // The age of the copy says when it is renewed.
                    if kept.as_ref() != Some(&token) {
                        self.write_copy(&identity.name, &token)?;
                    }
                    token
                }
            };
            self.write_identity(identity, &token)?;
        }
        let Some(access) = &self.inputs.task.vault else { return Ok(()) };
        let message = "Vault is not configured on this node; add a `vault` block to its configuration";
        let vault = self.sources.vault.as_ref().ok_or_else(|| fatal(message))?;
        let token = self.retry("Vault token", emit, || self.valid_or_new(vault, access)).await?;
        self.install_vault_token(access, token)
    }

    async fn fetch_identity(&self, name: &str) -> Result<String, FetchError> {
        let message = "this agent has no servers to sign identities";
        let cluster = self.sources.cluster.as_ref().ok_or_else(|| FetchError::Permanent(fatal(message)))?;
        cluster.fetch_identity(self.inputs.alloc.id, &self.inputs.task.name, name).await.map_err(|status| {
            let reason = status.message().to_owned();
            match status.code() {
                Code::NotFound | Code::Unimplemented => FetchError::Permanent(fatal(reason)),
                Code::PermissionDenied => FetchError::Permanent(retryable(reason)),
                _ => FetchError::Transient(reason),
            }
        })
    }

    /// The kept Vault token unless Vault refuses it, else a new one. A task can thus restart while Vault is down.
    async fn valid_or_new(&self, vault: &VaultClient, access: &VaultAccess) -> Result<String, FetchError> {
        let session = self.session.borrow().clone();
        if !session.token.is_empty()
            && vault.lookup_token(&session).await.map_or_else(|error| error.is_transient(), |_| true)
        {
            return Ok(session.token);
        }
        self.log_in(vault, access).await
    }

    async fn log_in(&self, vault: &VaultClient, access: &VaultAccess) -> Result<String, FetchError> {
        let identity = self.fetch_identity(WorkloadIdentity::VAULT).await?;
        let token = vault.log_in(&identity, &access.role, &vault.namespace(&access.namespace)).await?;
        if !access.may_expire {
            // A token that Vault does not let renew would be replaced at once, and the task restarted, forever.
            vault.lookup_token(&self.session_with(token.clone())).await.map_err(|error| {
                let message = "; check that the role gives its tokens the policy \"default\"";
                FetchError::Transient(format!("{}{}", one_line(&error), if error.is_denied() { message } else { "" }))
            })?;
        }
        Ok(token)
    }

    /// Makes a Vault token the task's.
    fn install_vault_token(&self, access: &VaultAccess, token: String) -> Result<(), PrepareFailure> {
        self.write_copy(VAULT_COPY, &token)?;
        if access.file {
            self.write(VAULT_FILE, &token)?;
        }
        let session = self.session_with(token);
        if *self.session.borrow() != session {
            // The old token's leases have expired with it.
            vault_secrets::store(&self.layout, std::iter::empty());
            self.session.send_replace(session);
        }
        Ok(())
    }

    /// Renews the tokens while the task runs. `fraction` spreads the renewals of many tasks.
    pub(super) async fn renew<T: Future<Output = ()>>(
        &self,
        task: &RunningTask,
        fraction: f64,
        emit: &impl Fn(EventMessage) -> T,
    ) {
        let identities = self.identities().filter(|identity| identity.ttl.is_some());
        let identities = join_all(identities.map(|identity| self.renew_identity(identity, task, fraction, emit)));
        tokio::join!(identities, self.renew_vault_token(task, fraction, emit));
    }

    async fn renew_identity<T: Future<Output = ()>>(
        &self,
        identity: &WorkloadIdentity,
        task: &RunningTask,
        fraction: f64,
        emit: &impl Fn(EventMessage) -> T,
    ) {
        let what = format!("identity {}", identity.name);
        let mut backoff = self.backoff.scaled(REFUSAL_BACKOFF_FACTOR);
        loop {
            sleep(self.time_to_renewal(identity).unwrap_or_default().mul_f64(spread(fraction))).await;
            let renewed = self.retry(&what, emit, || self.fetch_identity(&identity.name)).await;
            let age = self.layout.private_file(&identity.name).age().unwrap_or(Duration::MAX);
            let old_expires_in = identity.ttl.unwrap_or_default().saturating_sub(age);
            let renewed = renewed.and_then(|token| {
                self.write_copy(&identity.name, &token)?;
                self.write_identity(identity, &token)
            });
            match renewed {
                Ok(()) => {
                    backoff.reset();
                    apply_change_mode(&identity.on_change, &what, old_expires_in, task, emit).await;
                }
                Err(PrepareFailure { reason, .. }) => report_and_back_off(&what, reason, &mut backoff, emit).await,
            }
        }
    }

    /// Renews the Vault token, and replaces it if it has ended or cannot be renewed for much longer.
    async fn renew_vault_token<T: Future<Output = ()>>(
        &self,
        task: &RunningTask,
        fraction: f64,
        emit: &impl Fn(EventMessage) -> T,
    ) {
        let (Some(access), Some(vault)) = (&self.inputs.task.vault, &self.sources.vault) else {
            return;
        };
        if access.may_expire {
            return;
        }
        let mut longest = Duration::ZERO;
        let mut backoff = self.backoff.clone();
        let mut refusal_backoff = self.backoff.scaled(REFUSAL_BACKOFF_FACTOR);
        loop {
            let session = self.session.borrow().clone();
            // The first request only looks up the remaining TTL.
            let term =
                if longest.is_zero() { vault.lookup_token(&session).await } else { vault.renew_token(&session).await };
            let old_expires_at = Instant::now() + term.as_ref().map_or(Duration::ZERO, |lease| lease.ttl);
            match term {
                // A root token.
                Ok(Lease { ttl: Duration::ZERO, .. }) => return,
                // Such as a batch token.
                Ok(Lease { ttl: left, renewable: false }) => {
                    sleep(left.mul_f64(UNRENEWABLE_FRACTION * spread(fraction))).await
                }
                Ok(Lease { ttl: left, .. }) if left >= longest / 3 => {
                    longest = longest.max(left);
                    backoff.reset();
                    sleep(renewal_after(left).mul_f64(spread(fraction))).await;
                    continue;
                }
                Err(error) if error.is_transient() => {
                    tracing::debug!(%error, "failed to renew the task's Vault token; will retry");
                    sleep(backoff.next_delay()).await;
                    continue;
                }
                Ok(_) | Err(_) => {}
            }
            let replaced = self.retry("Vault token", emit, || self.log_in(vault, access)).await;
            match replaced.and_then(|token| self.install_vault_token(access, token)) {
                Ok(()) => {
                    longest = Duration::ZERO;
                    refusal_backoff.reset();
                    let old_expires_in = old_expires_at.saturating_duration_since(Instant::now());
                    apply_change_mode(&access.on_change, "Vault token", old_expires_in, task, emit).await;
                }
                Err(PrepareFailure { reason, .. }) => {
                    report_and_back_off("Vault token", reason, &mut refusal_backoff, emit).await
                }
            }
        }
    }

    /// Repeats an attempt until it succeeds or fails for good. Emits a task event if that takes long.
    pub async fn retry<R, A: Future<Output = Result<R, FetchError>>, T: Future<Output = ()>>(
        &self,
        what: &str,
        emit: &impl Fn(EventMessage) -> T,
        attempt: impl Fn() -> A,
    ) -> Result<R, PrepareFailure> {
        let started = Instant::now();
        let mut has_reported = false;
        let mut backoff = self.backoff.clone();
        loop {
            match attempt().await {
                Ok(found) => return Ok(found),
                Err(FetchError::Permanent(failure)) => {
                    return Err(PrepareFailure { reason: format!("{what}: {}", failure.reason), ..failure });
                }
                Err(FetchError::Transient(reason)) if !has_reported && started.elapsed() >= MISSING_EVENT_DELAY => {
                    has_reported = true;
                    emit((EVENT_TYPE, format!("Missing: {what} ({reason})"))).await;
                }
                Err(FetchError::Transient(reason)) => {
                    tracing::debug!(error = reason, "failed to fetch {what}; will retry")
                }
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Like [`Self::retry`], but takes what an earlier start has `kept`, if there is no prompt answer.
    pub async fn fetch_or<R, A: Future<Output = Result<R, FetchError>>, T: Future<Output = ()>>(
        &self,
        kept: Option<R>,
        what: &str,
        emit: &impl Fn(EventMessage) -> T,
        attempt: impl Fn() -> A,
    ) -> Result<R, PrepareFailure> {
        let Some(kept) = kept else { return self.retry(what, emit, attempt).await };
        match timeout(RESTART_PATIENCE, self.retry(what, emit, attempt)).await {
            Ok(answered) => answered,
            Err(_) => {
                tracing::warn!("failed to fetch {what}; the task restarts with the one that it had");
                emit((EVENT_TYPE, format!("No answer for {what}; restarting with the last one"))).await;
                Ok(kept)
            }
        }
    }

    /// Time until half of the identity's own time is over; `None` if it does not expire or there is none yet.
    fn time_to_renewal(&self, identity: &WorkloadIdentity) -> Option<Duration> {
        let age = self.layout.private_file(&identity.name).age()?;
        Some(renewal_after(identity.ttl?).saturating_sub(age))
    }

    /// The agent's copy of a token.
    fn read_copy(&self, name: &str) -> Option<String> {
        let found = self.layout.private_file(name).read(TOKEN_BYTES_MAX).ok().flatten()?;
        String::from_utf8(found).ok()
    }

    fn write_copy(&self, name: &str, token: &str) -> Result<(), PrepareFailure> {
        let written = self.layout.private_file(name).write(token.as_bytes(), 0o600, None);
        written.map_err(|error| retryable(format!("failed to store token {name}: {}", one_line(&error))))
    }

    fn write_identity(&self, identity: &WorkloadIdentity, token: &str) -> Result<(), PrepareFailure> {
        identity.file.as_ref().map_or(Ok(()), |file| self.write(file, token))
    }

    /// Writes a file of the task that only its user can read.
    fn write(&self, path: &str, token: &str) -> Result<(), PrepareFailure> {
        let destination =
            self.layout.resolve(&self.layout.interpolate(path)).map_err(|error| fatal(error.to_string()))?;
        let (mode, owner) = match self.layout.file_owner()? {
            Some(owner) => (0o600, Some(owner)),
            // Its user may exist only in the image. The directory keeps others out.
            None => (0o644, None),
        };
        destination
            .write(token.as_bytes(), mode, owner)
            .map_err(|error| retryable(format!("failed to write {path}: {}", one_line(&error))))
    }
}

fn renewal_after(time: Duration) -> Duration {
    (time / 2).max(RENEWAL_MIN)
}

/// The part of the time to a renewal that is waited for, 0.8 to 1.
fn spread(fraction: f64) -> f64 {
    0.8 + fraction / 5.0
}

/// Reports that a token could not be replaced, and waits before the next attempt.
async fn report_and_back_off<T: Future<Output = ()>>(
    what: &str,
    reason: String,
    backoff: &mut Backoff,
    emit: &impl Fn(EventMessage) -> T,
) {
    emit((EVENT_TYPE, format!("Failed to renew {what}: {reason}; will retry"))).await;
    sleep(backoff.next_delay()).await;
}

/// Does what the job asks for after a token was replaced.
async fn apply_change_mode<T: Future<Output = ()>>(
    mode: &OnNewToken,
    what: &str,
    old_expires_in: Duration,
    task: &RunningTask,
    emit: &impl Fn(EventMessage) -> T,
) {
    match mode {
        OnNewToken::Noop => {}
        OnNewToken::Restart => task.ask_for_restart(format!("New {what}"), Some(old_expires_in)),
        OnNewToken::Signal(signal) => {
            let reload = Reload::Signal { signal: signal.clone(), cause: format!("New {what}") };
            task.ask_for_reload(reload, Some(old_expires_in), emit).await;
        }
    }
}
