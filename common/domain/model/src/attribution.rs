//! Who made a request.

use std::fmt;
use std::sync::Arc;

/// The identity behind a request. It is stored with what the request changes, so it outlives its token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Actor {
    pub kind: ActorKind,
    /// A token's accessor or a task's allocation; otherwise empty.
    pub id: String,
    /// The user who logged in, a token's name, `NAMESPACE/JOB/GROUP/TASK`, or a region's name. May be empty.
    pub name: String,
    /// Empty unless the token is from a login.
    pub auth_method: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActorKind {
    /// A caller without a token.
    Anonymous,
    /// Any caller, because access control is off.
    Unrestricted,
    /// The root user of a server's machine.
    Root,
    Token,
    ConsulToken,
    Task,
    /// The servers of a linked region.
    Region,
}

/// Who started and who last changed a node's newest drain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DrainAuthors {
    /// `None`: the node itself, or a release that did not record it.
    pub started_by: Option<Arc<Actor>>,
    /// Who last changed or canceled it, if anybody did.
    pub updated_by: Option<Arc<Actor>>,
}

impl Actor {
    const NAME_BYTES_MAX: usize = 256;

    /// The name is shortened and loses its control characters, because it is stored often and printed as it is.
    pub fn new(kind: ActorKind, id: String, name: &str) -> Self {
        let mut name: String = name.chars().filter(|c| !c.is_control()).take(Self::NAME_BYTES_MAX).collect();
        name.truncate(name.floor_char_boundary(Self::NAME_BYTES_MAX));
        Self { kind, id, name, auth_method: String::new() }
    }

    pub fn region(name: &str) -> Self {
        Self::new(ActorKind::Region, String::new(), name)
    }
}

/// Whoever creates a token chooses its name, so the name proves nothing. A part of the accessor is always shown, too.
impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, id, name, auth_method } = self;
        let id = id.get(..8).unwrap_or(id);
        match kind {
            ActorKind::Anonymous => f.write_str("anonymous"),
            ActorKind::Unrestricted => f.write_str("anonymous (ACLs off)"),
            ActorKind::Root => f.write_str("root"),
            ActorKind::Region => write!(f, "region {name}"),
            ActorKind::Task => write!(f, "task {name} (allocation {id})"),
            ActorKind::Token | ActorKind::ConsulToken if !auth_method.is_empty() => {
                write!(f, "{name} (via {auth_method}, token {id})")
            }
            ActorKind::Token | ActorKind::ConsulToken if name.is_empty() => write!(f, "token {id}"),
            ActorKind::Token | ActorKind::ConsulToken => write!(f, "{name} (token {id})"),
        }
    }
}

impl ActorKind {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Anonymous => "anonymous",
            Self::Unrestricted => "unrestricted",
            Self::Root => "root",
            Self::Token => "token",
            Self::ConsulToken => "consul-token",
            Self::Task => "task",
            Self::Region => "region",
        }
    }
}
