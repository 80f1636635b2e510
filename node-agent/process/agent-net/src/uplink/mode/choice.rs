//! Chooses between native XDP and TC, from what is known of the driver and from rounds of probes. Pure.
//!
//! A failure is final until the card's settings change. So whatever happens to the probes, the node tries native XDP at
//! most once.

use crate::uplink::limits::Safety;
use agent_core::config::UplinkModeSetting;
use bpf_loader::UplinkMode;

/// After this many rounds in a row in which only the wrapped probe was missing, the driver is to blame. Random loss does
/// that less than once in a million tests, at any rate of loss.
const STRIKES_MAX: u32 = 8;
/// A test ends after this many rounds, with or without a result.
const ROUNDS_MAX: u32 = 16;
const SIZES: [&str; 2] = ["small", "full-size"];

/// What came back in one round, for one size of frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answers {
    /// A plain probe was lost, so the round says nothing about the driver.
    Incomplete,
    /// Only the plain probes.
    OnlyPlain,
    /// Also the one to be wrapped, but the program has not recognised it.
    Unwrapped,
    Wrapped,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Proven,
    Failed(String),
    /// With the driver's message.
    Refused(String),
}

/// Why an unknown driver runs native XDP although there is no verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    None,
    /// It did so before the agent started or the settings changed.
    Inherited,
    /// A peer has just answered.
    Trial,
}

#[derive(Debug, Default)]
struct Test {
    rounds: u32,
    /// By size.
    is_proven: [bool; 2],
    strikes: [u32; 2],
}

/// The choice for one set of the card's settings.
#[derive(Debug)]
pub struct ModeChoice {
    setting: UplinkModeSetting,
    safety: Safety,
    pub verdict: Option<Verdict>,
    attempt: Attempt,
    test: Test,
}

impl ModeChoice {
    pub fn new(setting: UplinkModeSetting, safety: Safety, current: UplinkMode) -> Self {
        let attempt = if current == UplinkMode::Native { Attempt::Inherited } else { Attempt::None };
        Self { setting, safety, verdict: None, attempt, test: Test::default() }
    }

    /// The mode that the node should have, and why.
    pub fn wanted(&self) -> (UplinkMode, String) {
        use UplinkMode::{Native, Tc};
        let (mode, reason) = match (self.setting, &self.verdict, &self.safety) {
            (_, Some(Verdict::Refused(message)), _) => {
                return (Tc, format!("the driver refused native XDP: {message}"));
            }
            (UplinkModeSetting::Tc, ..) => (Tc, "`client.uplink_mode` says so"),
            (UplinkModeSetting::Native, ..) => (Native, "`client.uplink_mode` says so"),
            (_, Some(Verdict::Failed(fault)), _) => return (Tc, format!("native XDP failed its test: {fault}")),
            (_, _, Safety::Unsafe(reason)) => (Tc, reason.as_str()),
            (_, Some(Verdict::Proven), _) => (Native, "it has passed its test with a peer"),
            (_, None, Safety::Safe) => (Native, "the driver is known to be safe"),
            (_, None, Safety::Unknown) if self.attempt != Attempt::None => (Native, "the driver is being tested"),
            (_, None, Safety::Unknown) => (Tc, "native XDP is untested with this driver until another node answers"),
        };
        (mode, reason.to_owned())
    }

    /// A warning, if the node does not do what its configuration says, or does it against better knowledge.
    pub fn notice(&self) -> Option<String> {
        let problem = match (&self.verdict, &self.safety) {
            _ if self.setting != UplinkModeSetting::Native => return None,
            (Some(Verdict::Refused(message)), _) => format!("the driver refused it, so TC is used: {message}"),
            (Some(Verdict::Failed(fault)), _) => format!("it fails its test: {fault}"),
            (_, Safety::Unsafe(reason)) => reason.clone(),
            _ => return None,
        };
        Some(format!("`client.uplink_mode` forces native XDP, but {problem}; remove the setting"))
    }

    pub fn needs_probes(&self) -> bool {
        self.wanted().0 == UplinkMode::Native || self.is_undecided()
    }

    pub fn is_driver_unknown(&self) -> bool {
        self.safety == Safety::Unknown
    }

    /// Whether the driver is unknown and still untested.
    pub fn is_undecided(&self) -> bool {
        self.setting == UplinkModeSetting::Auto && self.is_driver_unknown() && self.verdict.is_none()
    }

    /// Takes a round's answers, for small frames and for those of full size. Returns whether the test has ended.
    pub fn on_round(&mut self, answers: [Answers; 2]) -> bool {
        self.test.rounds += 1;
        let has_result = if self.wanted().0 == UplinkMode::Native {
            self.judge(answers)
        } else if answers.contains(&Answers::Incomplete) {
            false
        } else {
            self.attempt = Attempt::Trial;
            true
        };
        if !has_result && self.test.rounds < ROUNDS_MAX {
            return false;
        }

        // An unknown driver may itself be the cause of the silence.
        if !has_result && self.is_undecided() && std::mem::replace(&mut self.attempt, Attempt::None) == Attempt::Trial {
            self.verdict = Some(Verdict::Failed("a peer answered under TC, but not under XDP".to_owned()));
        }
        self.test = Test::default();
        true
    }

    /// Returns whether there is a new verdict.
    fn judge(&mut self, answers: [Answers; 2]) -> bool {
        for (size, answers) in answers.into_iter().enumerate() {
            self.test.is_proven[size] |= answers == Answers::Wrapped;
            if self.test.is_proven[size] || answers == Answers::Incomplete {
                self.test.strikes[size] = 0;
                continue;
            }
            self.test.strikes[size] += 1;
            if self.test.strikes[size] == STRIKES_MAX {
                let fault = if answers == Answers::Unwrapped { "see the headers of" } else { "wrap and send" };
                self.verdict = Some(Verdict::Failed(format!("the program cannot {fault} {} frames", SIZES[size])));
                return true;
            }
        }
        let is_proven = self.test.is_proven == [true; 2];
        if is_proven {
            self.verdict = Some(Verdict::Proven);
        }
        is_proven
    }
}

#[cfg(test)]
mod tests {
    use super::Answers::{Incomplete, OnlyPlain, Unwrapped, Wrapped};
    use super::*;
    use UplinkMode::{Native, Tc};

    /// The modes that a node goes through, and its last reason. `network` answers a round in a mode.
    fn run(
        safety: Safety,
        current: UplinkMode,
        mut network: impl FnMut(UplinkMode) -> [Answers; 2],
    ) -> (Vec<UplinkMode>, String) {
        let mut choice = ModeChoice::new(UplinkModeSetting::Auto, safety, current);
        let mut modes = vec![choice.wanted().0];
        for _ in 0..2_000 {
            if choice.needs_probes() {
                choice.on_round(network(choice.wanted().0));
                modes.push(choice.wanted().0);
            }
        }
        modes.dedup();
        (modes, choice.wanted().1)
    }

    fn under_xdp(answers: [Answers; 2]) -> impl FnMut(UplinkMode) -> [Answers; 2] {
        move |mode| if mode == Native { answers } else { [Unwrapped; 2] }
    }

    #[test]
    fn a_faulty_driver_ends_in_tc_with_its_fault_named() {
        for (answers, fault) in [
            ([OnlyPlain; 2], "cannot wrap and send small"),
            ([Wrapped, OnlyPlain], "cannot wrap and send full-size"),
            ([Unwrapped; 2], "cannot see the headers"),
        ] {
            let (modes, reason) = run(Safety::Safe, Tc, under_xdp(answers));
            assert!(modes == [Native, Tc] && reason.contains(fault), "{modes:?}: {reason}");
        }
    }

    #[test]
    fn an_unknown_driver_keeps_native_xdp_only_with_a_proof() {
        assert_eq!(run(Safety::Unknown, Tc, under_xdp([Wrapped; 2])).0, [Tc, Native]);
        assert_eq!(run(Safety::Unknown, Native, under_xdp([Wrapped; 2])).0, [Native]);
        assert_eq!(run(Safety::Unknown, Tc, under_xdp([Wrapped, Incomplete])).0, [Tc, Native, Tc]);
        assert_eq!(run(Safety::Unknown, Tc, |_| [Incomplete; 2]).0, [Tc]);
        assert_eq!(run(Safety::Unknown, Native, |_| [Incomplete; 2]).0, [Native, Tc]);
    }

    #[test]
    fn no_rate_of_loss_blames_a_safe_driver_or_repeats_a_trial() {
        for percent in 0..=100 {
            let mut state = percent;
            let mut survives = |trips: u32| {
                (0..trips).all(|_| {
                    state = u64::wrapping_mul(state, 6_364_136_223_846_793_005).wrapping_add(1);
                    (state >> 33) % 100 >= percent
                })
            };
            let mut lossy = |_| {
                [(); 2].map(|()| match (survives(2), survives(super::super::probes::PLAIN_PROBES)) {
                    (true, _) => Wrapped,
                    (false, true) => OnlyPlain,
                    (false, false) => Incomplete,
                })
            };
            assert_eq!(run(Safety::Safe, Tc, &mut lossy).0, [Native], "{percent} % loss");
            assert!(run(Safety::Unknown, Tc, &mut lossy).0.len() <= 3, "{percent} % loss");
        }
    }

    #[test]
    fn a_forced_mode_stays_and_warns() {
        let mut choice = ModeChoice::new(UplinkModeSetting::Native, Safety::Unknown, Tc);
        while !choice.on_round([OnlyPlain; 2]) {}
        assert_eq!(choice.wanted().0, Native);
        assert!(choice.notice().is_some_and(|notice| notice.contains("fails its test")));
    }
}
