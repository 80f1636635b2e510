//! The job of `compose run`: one container like those of a service, without its names and ports.

use super::draft::{Draft, Input};
use super::hcl::quote;
use super::keys::Findings;
use super::volumes::Volumes;
use super::{Settings, translate_service};
use crate::files::Files;
use crate::load::Project;
use crate::load::long_syntax::words;
use crate::node::{Node, Value};
use crate::plan::{Kind, Service};
use crate::problem::{Problems, Result};
use std::collections::BTreeMap;

/// What only the service's own instances have.
const LEFT_OUT: [&str; 9] =
    ["container_name", "healthcheck", "ports", "pre_stop", "restart", "scale", "stdin_open", "tty", "x-meshctl"];
const LEFT_OUT_OF_DEPLOY: [&str; 4] = ["mode", "replicas", "restart_policy", "update_config"];

/// What is unset or empty stays as the service has it.
#[derive(Debug, Default)]
pub struct OneOff {
    pub service: String,
    pub job_id: String,
    pub command: Vec<String>,
    pub entrypoint: Option<String>,
    pub environment: BTreeMap<String, String>,
    pub user: Option<String>,
    pub working_dir: Option<String>,
    /// The container waits until a client starts its command.
    pub is_held: bool,
    /// No command will run, so it reserves only the default resources, and fits beside the instances.
    pub is_rehearsal: bool,
}

pub fn translate_one_off(
    project: &Project,
    files: &dyn Files,
    settings: &Settings,
    run: &OneOff,
) -> Result<Service, Problems> {
    let service = run.applied_to(&project.root["services"][&run.service]).map_err(|problem| Problems(vec![problem]))?;
    let mut findings = Findings::default();
    let input = Input { project, files, settings };
    let mut draft = Draft::new(input, &mut findings, &run.service, &service, Kind::OneShot, run.job_id.clone());
    let mut meta = vec![("meshctl_run_once", quote("true"))];
    if run.is_held {
        meta.push(("meshctl_hold", quote("true")));
    }
    draft.task.map("meta", &meta);
    let translated = translate_service(draft, &[], &mut Volumes::default());
    match findings.keep(translated) {
        Some(service) if findings.errors.is_empty() => Ok(service),
        _ => Err(Problems(Vec::from_iter(findings.errors))),
    }
}

impl OneOff {
    fn applied_to(&self, service: &Node) -> Result<Node> {
        let mut changed = service.clone();
        for key in LEFT_OUT {
            changed.take(key);
        }
        if let Some(deploy) = changed.get_mut("deploy") {
            for key in LEFT_OUT_OF_DEPLOY {
                deploy.take(key);
            }
        }

        if self.is_rehearsal {
            changed.take("mem_reservation");
            if let Some(deploy) = changed.get_mut("deploy") {
                deploy.take("resources");
            }
        }

        // A command line may have passwords.
        let private = |text: &String| Node { is_private: true, ..service.with_text(text) };
        let keys = changed.map_mut()?;
        if let Some(entrypoint) = &self.entrypoint {
            keys.insert("entrypoint".to_owned(), service.with(words(&private(entrypoint))?));
            keys.remove("command");
        }
        if !self.command.is_empty() {
            keys.insert("command".to_owned(), service.with(Value::List(self.command.iter().map(private).collect())));
        }
        for (key, text) in [("user", &self.user), ("working_dir", &self.working_dir)] {
            keys.extend(text.as_ref().map(|text| (key.to_owned(), service.with_text(text))));
        }
        let environment = keys.entry("environment".to_owned()).or_default().map_mut()?;
        environment.extend(self.environment.iter().map(|(name, value)| (name.clone(), private(value))));
        Ok(changed)
    }
}
