//! The flags that choose a project. They may stand before the subcommand, as with Docker, or after it.

use super::disk::Disk;
use super::record::Deployed;
use crate::job::file::invalid_route_tags;
use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use cli_base::client::{Endpoint, is_forbidden};
use compose::{DownScope, Plan, Project, Settings};
use std::path::PathBuf;

#[derive(Args, Default)]
pub(super) struct Source {
    /// A Compose file; later ones override earlier ones [default: compose.yaml and compose.override.yaml]
    #[arg(short, long, value_name = "FILE")]
    file: Vec<PathBuf>,
    /// The project, which is also its namespace [default: the file's `name`, or its directory]
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
    /// Read variables from this file instead of .env; repeatable
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Also use the services of this profile; repeatable
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
}

impl Source {
    pub fn and(mut self, later: Self) -> Self {
        self.file.extend(later.file);
        self.env_file.extend(later.env_file);
        self.profile.extend(later.profile);
        self.named(later.project_name)
    }

    pub fn named(self, name: Option<String>) -> Self {
        Self { project_name: name.or(self.project_name), ..self }
    }

    pub fn load(&self, services: &[String]) -> Result<Project> {
        Ok(compose::load(&self.options(services)?, &Disk)?)
    }

    /// The project of the working directory, if that has one.
    pub fn load_if_present() -> Result<Option<Project>> {
        let options = Self::default().options(&[])?;
        if !compose::has_default_file(&options, &Disk) {
            return Ok(None);
        }
        Ok(Some(compose::load(&options, &Disk)?))
    }

    fn options(&self, services: &[String]) -> Result<compose::Options> {
        let texts =
            std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Ok(compose::Options {
            working_directory: std::env::current_dir().context("failed to find the working directory")?,
            environment: texts.collect(),
            files: self.file.clone(),
            env_files: self.env_file.clone(),
            name: self.project_name.clone(),
            profiles: self.profile.clone(),
            services: services.to_vec(),
        })
    }

    /// With -p, it needs no file.
    pub fn open(&self, endpoint: &Endpoint) -> Result<Deployed> {
        let name = match &self.project_name {
            Some(name) => name.clone(),
            None => self.load(&[]).context("failed to find the project's name, which -p can give")?.name,
        };
        let deployed = Deployed::read(endpoint, &name)?;
        // The record tells `my_app` from `my-app`, which have the same namespace.
        match deployed.record() {
            Err(error) if !is_forbidden(&error) => Err(error),
            _ => Ok(deployed),
        }
    }

    /// The services that a command without names leaves alone: those of inactive profiles, and those that the file lacks.
    pub fn left_out<'a>(&self, known: impl Iterator<Item = &'a String>) -> Result<Vec<String>> {
        if self.project_name.is_some() && self.file.is_empty() {
            return Ok(Vec::new());
        }
        let project = self.load(&[])?;
        Ok(known.filter(|name| !project.has_service(name) || project.inactive.contains(*name)).cloned().collect())
    }

    /// As with Docker, -p without -f means the whole project, because the file here may be that of another one.
    pub fn down_scope(&self) -> Result<DownScope> {
        let project = self.load(&[]);
        if self.project_name.is_none() || !self.file.is_empty() {
            return Ok(project?.down_scope()?);
        }
        let Ok(project) = project else { return Ok(DownScope::default()) };
        Ok(DownScope { external_volumes: project.external_volumes()?, ..DownScope::default() })
    }
}

pub(super) fn translate(project: &Project, settings: &Settings) -> Result<Plan> {
    let plan =
        compose::translate(project, &Disk, settings).map_err(|problems| anyhow!("invalid project:\n{problems}"))?;
    for service in &plan.services {
        if let Some(problem) = invalid_route_tags(&service.job).first() {
            bail!("service `{}` has an invalid route in `x-meshctl`: {problem}", service.name);
        }
    }
    Ok(plan)
}

pub(super) fn print_warnings(plan: &Plan) {
    for warning in &plan.warnings {
        eprintln!("Warning: {warning}");
    }
}
