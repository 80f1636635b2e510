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
    /// Only the TCP connections that they have already, and flows that are tracked without a translation.
    OpenConnections,
}

impl Handover {
    /// The first rules of the forward chain.
    pub(super) fn forward_rules(&self, prefix: &str) -> Vec<Rule> {
        let replies = vec![from_link(&self.uplink), to(prefix, true), Match::Mark(self.mark)];
        let leaving = |further: &[Match]| [&[from(prefix, true), Match::ToLink(self.uplink.clone())], further].concat();
        let hand_over =
            |further: &[Match]| Rule { matches: leaving(further), action: Action::MarkAndAccept(self.mark) };
        let mut rules = vec![
            Rule { matches: replies, action: Action::Accept },
            Rule { matches: leaving(&[Match::State(State::TranslatedAtAll)]), action: Action::Accept },
        ];
        if self.scope == HandoverScope::OpenConnections {
            rules.push(hand_over(&[Match::WithinTcpConnection]));
            // Another firewall has tracked this flow before our rule for masquerading existed.
            rules.push(hand_over(&[Match::State(State::Confirmed)]));
        } else {
            rules.push(hand_over(&[]));
        }
        rules
    }

    /// The first rule of the chain that masquerades.
    pub(super) fn exemption(&self) -> Rule {
        Rule { matches: vec![Match::Mark(self.mark)], action: Action::Accept }
    }
}
