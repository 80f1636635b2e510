//! The kinds of config entries.

use crate::error::{EntryError, invalid, quoted};
use std::fmt;
use std::str::FromStr;

/// In an order in which entries can be written: later kinds depend on earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Mesh,
    ProxyDefaults,
    ServiceDefaults,
    ServiceResolver,
    ServiceSplitter,
    ServiceRouter,
    ServiceIntentions,
    IngressGateway,
    TerminatingGateway,
    ExportedServices,
}

impl Kind {
    pub const ALL: [Self; 10] = [
        Self::Mesh,
        Self::ProxyDefaults,
        Self::ServiceDefaults,
        Self::ServiceResolver,
        Self::ServiceSplitter,
        Self::ServiceRouter,
        Self::ServiceIntentions,
        Self::IngressGateway,
        Self::TerminatingGateway,
        Self::ExportedServices,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Mesh => "mesh",
            Self::ProxyDefaults => "proxy-defaults",
            Self::ServiceDefaults => "service-defaults",
            Self::ServiceResolver => "service-resolver",
            Self::ServiceSplitter => "service-splitter",
            Self::ServiceRouter => "service-router",
            Self::ServiceIntentions => "service-intentions",
            Self::IngressGateway => "ingress-gateway",
            Self::TerminatingGateway => "terminating-gateway",
            Self::ExportedServices => "exported-services",
        }
    }

    /// The name of the kind's only entry, if it applies to the whole cluster.
    pub fn only_name(self) -> Option<&'static str> {
        match self {
            Self::Mesh => Some("mesh"),
            Self::ProxyDefaults => Some("global"),
            Self::ExportedServices => Some("default"),
            _ => None,
        }
    }
}

impl FromStr for Kind {
    type Err = EntryError;

    fn from_str(text: &str) -> Result<Self, EntryError> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == text).map(Ok).unwrap_or_else(|| {
            let known = Self::ALL.map(Self::as_str).join(", ");
            invalid("Kind", format!("invalid config entry kind: {}; expected one of {known}", quoted(text)))
        })
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
