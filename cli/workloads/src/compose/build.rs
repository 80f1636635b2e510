//! Builds images with the user's engine, for the nodes' platform, and pushes them to the cluster.

use super::record::Deployed;
use super::source::{self, Source};
use crate::image_push::{self, Engine};
use anyhow::{Context, Result};
use clap::Args;
use cli_base::client::Endpoint;
use compose::Service;

#[derive(Args, Default)]
pub(super) struct Options {
    /// Only these services
    services: Vec<String>,
    /// Also the services that they depend on
    #[arg(long)]
    with_dependencies: bool,
    /// Set a variable of the build; repeatable
    #[arg(long, value_name = "NAME=VALUE")]
    build_arg: Vec<String>,
    /// Use no layer of an earlier build
    #[arg(long)]
    no_cache: bool,
    /// Pull the base images again
    #[arg(long)]
    pull: bool,
    /// Leave out the builder's output
    #[arg(short, long)]
    quiet: bool,
    /// Always the case, for compatibility with Docker
    #[arg(long, hide = true)]
    push: bool,
}

pub(super) fn run(endpoint: &Endpoint, source: &Source, options: &Options) -> Result<()> {
    let project = source.load(&options.services)?;
    let plan = source::translate(&project, &compose::Settings::default())?;
    let services = plan.select(&options.services, options.with_dependencies);
    if services.iter().all(|service| service.build.is_none()) {
        eprintln!("Warning: there is no service to build");
    }
    build_and_push(&Deployed::read(endpoint, &project.name)?, &services, options)
}

/// Changes nothing that runs, because jobs name their images by ID.
pub(super) fn build_and_push(deployed: &Deployed, services: &[&Service], options: &Options) -> Result<()> {
    let mut images = Vec::new();
    for service in services {
        let Some(build) = service.build.as_ref().filter(|_| !images.contains(&&service.image)) else { continue };
        eprintln!("Building {}", service.image);
        let mut flags = options.flags();
        if !build.arguments.iter().any(|argument| argument.starts_with("--platform=")) {
            flags.extend(default_platform(deployed, service)?.map(|platform| format!("--platform={platform}")));
        }
        let directory = tempfile::tempdir().context("failed to create a temporary directory")?;
        if let Some(text) = &build.inline_dockerfile {
            let file = directory.path().join("Dockerfile");
            std::fs::write(&file, text).context("failed to write a temporary file")?;
            flags.push(format!("--file={}", file.display()));
        }

        // The last two are `--` and the context. Of two values for one variable, the later one counts.
        let (own, context) = build.arguments.split_at(build.arguments.len() - 2);
        let built = Engine::find()?.build(&[own, &flags, context].concat(), &build.env);
        built.with_context(|| format!("failed to build `{}`", service.name))?;
        images.push(&service.image);
    }
    for image in images {
        deployed.ensure_namespace()?;
        image_push::from_engine(&deployed.endpoint, &Engine::find()?, image)?;
    }
    Ok(())
}

fn default_platform(deployed: &Deployed, service: &Service) -> Result<Option<String>> {
    let mut platforms = image_push::platforms(&deployed.endpoint)?;
    if platforms.len() > 1 {
        let all = platforms.join(" and ");
        eprintln!("Warning: the nodes are {all}, and an image has one platform; give `{}` a `platform`", service.name);
        return Ok(None);
    }
    Ok(platforms.pop())
}

impl Options {
    fn flags(&self) -> Vec<String> {
        let switches = [("--no-cache", self.no_cache), ("--pull", self.pull), ("--quiet", self.quiet)];
        let switches = switches.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag.to_owned());
        switches.chain(self.build_arg.iter().map(|pair| format!("--build-arg={pair}"))).collect()
    }
}
