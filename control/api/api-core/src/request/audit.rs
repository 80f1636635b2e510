//! What a handler adds to its request's line in the audit log.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use model::AccessorId;
use model::attribution::Actor;
use parking_lot::Mutex;
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;

/// An extractor. The default one, which a plain read gets, discards what it is told. Never pass it a secret or a value.
#[derive(Clone, Default)]
pub struct AuditNote(Option<Arc<Mutex<Notes>>>);

#[derive(Clone, Default)]
pub struct Notes {
    pub actor: Option<Actor>,
    pub object: Option<String>,
    pub new_token: Option<AccessorId>,
    pub namespace: Option<String>,
    pub reason: Option<String>,
}

impl AuditNote {
    pub fn recording() -> Self {
        Self(Some(Arc::default()))
    }

    /// Who has logged in.
    pub fn actor(&self, actor: Actor) {
        self.edit(|notes| notes.actor = Some(actor));
    }

    pub fn object(&self, name: &str) {
        self.edit(|notes| notes.object = Some(name.to_owned()));
    }

    /// The token that the request creates. Its name may be empty, or that of another token.
    pub fn new_token(&self, accessor: AccessorId) {
        self.edit(|notes| notes.new_token = Some(accessor));
    }

    pub fn namespace(&self, name: &str) {
        self.edit(|notes| notes.namespace = Some(name.to_owned()));
    }

    /// Why the request is refused.
    pub fn reason(&self, reason: impl Display) {
        self.edit(|notes| notes.reason = Some(reason.to_string()));
    }

    pub fn take(&self) -> Notes {
        self.0.as_ref().map(|notes| std::mem::take(&mut *notes.lock())).unwrap_or_default()
    }

    fn edit(&self, edit: impl FnOnce(&mut Notes)) {
        if let Some(notes) = &self.0 {
            edit(&mut notes.lock());
        }
    }
}

impl<S: Sync> FromRequestParts<S> for AuditNote {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(parts.extensions.get().cloned().unwrap_or_default())
    }
}
