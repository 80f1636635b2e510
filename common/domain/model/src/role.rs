//! The role that a machine's certificate or join token has in the cluster.

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    Server,
    Agent,
    /// The servers of a linked cluster.
    Region,
}

impl Role {
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Server => "server",
            Role::Agent => "agent",
            Role::Region => "region",
        }
    }
}
