//! How much of a node the agent is to provide.

use model::node::NodeMode;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AgentMode {
    /// Tasks and the data path. Needs root and eBPF.
    #[default]
    Full,
    /// [`AgentMode::Full`] if the machine allows it, else [`AgentMode::NoDataPath`].
    Auto,
    /// Tasks in the host's network, with the drivers that work for the agent's user.
    NoDataPath,
    /// Only Consul's API, registered services, their checks, and DNS.
    NoTasks,
}

impl AgentMode {
    pub(super) const ALL: [Self; 4] = [Self::Full, Self::Auto, Self::NoDataPath, Self::NoTasks];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::Auto => "auto",
            Self::NoDataPath => "no_data_path",
            Self::NoTasks => "no_tasks",
        }
    }

    /// A running agent has replaced [`AgentMode::Auto`] by one of the others.
    pub fn of_node(self) -> NodeMode {
        match self {
            Self::Full | Self::Auto => NodeMode::Full,
            Self::NoDataPath => NodeMode::NoDataPath,
            Self::NoTasks => NodeMode::NoTasks,
        }
    }

    pub fn has_data_path(self) -> bool {
        self.of_node() == NodeMode::Full
    }

    pub fn runs_tasks(self) -> bool {
        self != Self::NoTasks
    }
}
