//! The mark of an instance that the servers list as active, and that this node finds failing. To avoid the instance, the
//! node also makes it draining or critical.

use model::Instance;

/// Jobs cannot set this meta key, because unknown keys with its prefix are refused.
const KEY: &str = "mesh.failing";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failing {
    /// It may still serve the clients that it has.
    Leaving,
    Check,
    /// It has stopped, or does not accept connections.
    Gone,
    /// Its node does not answer through the tunnel.
    CutOff,
}

impl Failing {
    pub fn of(instance: &Instance) -> Option<Self> {
        let mark = instance.meta.get(KEY)?;
        [Self::Leaving, Self::Check, Self::Gone, Self::CutOff].into_iter().find(|failing| failing.as_str() == mark)
    }

    pub fn mark(self, instance: &mut Instance) {
        instance.meta.insert(KEY.to_owned(), self.as_str().to_owned());
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Leaving => "leaving",
            Self::Check => "check",
            Self::Gone => "gone",
            Self::CutOff => "cut off",
        }
    }
}
