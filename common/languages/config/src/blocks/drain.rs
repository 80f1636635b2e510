//! `client { drain_on_shutdown {} }`, and the signals that count as a shutdown.

use crate::Settings;
use document::Reader;
use document::Section;
use std::time::Duration;

/// Nomad's default.
const DEADLINE_DEFAULT: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrainOnShutdown {
    /// When the remaining allocations are stopped. `None`: never.
    pub deadline: Option<Duration>,
    pub ignore_system_jobs: bool,
}

/// The signals that make an agent drain its node although the machine stays up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaveOn {
    pub interrupt: bool,
    pub terminate: bool,
}

pub(crate) fn drain_on_shutdown(client: &mut Section, reader: &mut Reader<'_>) -> Option<DrainOnShutdown> {
    let mut section = reader.section(client, "drain_on_shutdown")?;
    // As in Nomad, a deadline of zero is none.
    let deadline = Some(reader.duration(&mut section, "deadline").unwrap_or(DEADLINE_DEFAULT));
    let deadline = deadline.filter(|deadline| !deadline.is_zero());
    let force = reader.flag(&mut section, "force") == Some(true);
    let ignore_system_jobs = reader.flag(&mut section, "ignore_system_jobs") == Some(true);
    reader.finish(section, &[]);
    Some(DrainOnShutdown { deadline: if force { Some(Duration::ZERO) } else { deadline }, ignore_system_jobs })
}

pub(crate) fn leave_on(top: &mut Section, reader: &mut Reader<'_>, settings: &Settings) -> LeaveOn {
    let drains = settings.client.as_ref().is_some_and(|client| client.drain_on_shutdown.is_some());
    // Nomad's and Consul's agents also leave the cluster at these signals.
    let has_effect = drains || settings.compatibility_mode == Some(true);
    let mut flag = |key| {
        let is_set = reader.flag(top, key) == Some(true);
        if is_set && !has_effect {
            let hint = "it only makes an agent drain its node; remove it from server configurations".to_owned();
            reader.problem(top.at, format!("`{key}` requires `drain_on_shutdown` in the `client` block"), Some(hint));
        }
        is_set
    };
    LeaveOn { interrupt: flag("leave_on_interrupt"), terminate: flag("leave_on_terminate") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Settings, crate::ConfigError> {
        crate::read(&[("a.hcl".to_owned(), text.to_owned())])
    }

    #[test]
    fn deadline_and_force_behave_as_in_nomad() {
        for (keys, seconds) in
            [("", Some(3600)), ("deadline = \"2m\"", Some(120)), ("deadline = \"0s\"", None), ("force = true", Some(0))]
        {
            let settings = read(&format!("client {{\ndrain_on_shutdown {{\n{keys}\n}}\n}}")).unwrap();
            let drain = settings.client.unwrap().drain_on_shutdown.unwrap();
            assert_eq!(drain.deadline, seconds.map(Duration::from_secs), "{keys}");
        }
    }

    #[test]
    fn leave_on_requires_drain_on_shutdown() {
        let settings = read("leave_on_terminate = true\nclient {\ndrain_on_shutdown {}\n}").unwrap();
        assert_eq!(settings.leave_on, LeaveOn { interrupt: false, terminate: true });
        let error = read("leave_on_terminate = true\nserver {}").unwrap_err().to_string();
        assert!(error.contains("`leave_on_terminate` requires `drain_on_shutdown`"), "{error}");
    }
}
