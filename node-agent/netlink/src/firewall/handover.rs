//! The rules that hand packets over to the programs that masquerade at the uplink, and let their replies in.

use super::rules::{Action, Match, Rule, State};
use super::{from, from_link, to};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handover {
    pub uplink: String,
    /// The mark by which the rules and the programs tell each other about a packet.
    pub mark: u32,
    pub scope: HandoverScope,
}

/// What the programs translate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandoverScope {
    /// Everything. None of the node's rules tracks connections.
    All,
    /// New flows through the uplink. Connection tracking does the rest.
    Uplink,
    /// Only the TCP connections that they have already.
    OpenConnections,
}

impl Handover {
    /// The first rules of the forward chain.
    pub(super) fn forward_rules(&self, prefix: &str) -> Vec<Rule> {
        let replies = vec![from_link(&self.uplink), to(prefix, true), Match::Mark(self.mark)];
        let mut leaving = vec![from(prefix, true), Match::ToLink(self.uplink.clone())];
        let tracked = [&leaving[..], &[Match::State(State::TranslatedAtAll)]].concat();
        if self.scope == HandoverScope::OpenConnections {
            leaving.push(Match::WithinTcpConnection);
        }
        vec![
            Rule { matches: replies, action: Action::Accept },
            Rule { matches: tracked, action: Action::Accept },
            Rule { matches: leaving, action: Action::MarkAndAccept(self.mark) },
        ]
    }

    /// The first rule of the chain that masquerades.
    pub(super) fn exemption(&self) -> Rule {
        Rule { matches: vec![Match::Mark(self.mark)], action: Action::Accept }
    }
}
