//! `meshctl compose convert`: the project as ordinary files.

use super::source;
use anyhow::{Context, Result};
use cli_base::client::saved_login::write_private;
use compose::{Plan, Project, Settings, dns_label};
use serde_json::json;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

struct Output {
    name: String,
    text: String,
    /// Submits the file, whose path follows.
    command: String,
}

pub(super) fn run(project: &Project, directory: Option<&Path>) -> Result<()> {
    let plan = source::translate(project, &Settings::default())?;
    source::print_warnings(&plan);
    let namespace = dns_label(&project.name);
    let variables = variable_files(&plan, &namespace);
    let Some(directory) = directory else {
        for Output { name, text, .. } in specifications(&plan) {
            println!("# {name}\n{text}");
        }
        if !variables.is_empty() {
            eprintln!("The jobs read variables, which may hold secrets; add -o DIRECTORY to get them too.");
        }
        return Ok(());
    };

    let created = DirBuilder::new().mode(0o700).create(directory);
    created.with_context(|| format!("failed to create {}; name a new directory", directory.display()))?;
    println!("meshctl namespace apply {namespace}");
    for service in plan.services.iter().filter(|service| service.build.is_some()) {
        println!("meshctl image push -namespace {namespace} {}  # after you have built it", service.image);
    }
    for Output { name, text, command } in variables.into_iter().chain(specifications(&plan)) {
        let path = directory.join(name);
        write_private(&path, text.as_bytes()).with_context(|| format!("failed to write {}", path.display()))?;
        println!("meshctl {command}'{}'", path.display().to_string().replace('\'', r"'\''"));
    }
    Ok(())
}

fn specifications(plan: &Plan) -> Vec<Output> {
    let mut files = Vec::new();
    for group in &plan.volumes {
        if group.len() > 1 {
            let names: Vec<&str> = group.iter().map(|volume| volume.name.as_str()).collect();
            eprintln!("Warning: {} must be on one node; give their files the same `node_id`", names.join(" and "));
        }
        for volume in group {
            let name = format!("{}.volume.hcl", volume.name.replace('/', "-"));
            files.extend(volume.file.clone().map(|text| Output { name, text, command: "volume create ".to_owned() }));
        }
    }
    for service in &plan.services {
        let name = format!("{}.nomad.hcl", service.job.id.name());
        files.push(Output { name, text: service.job_file.clone(), command: "job run ".to_owned() });
    }
    files
}

fn variable_files(plan: &Plan, namespace: &str) -> Vec<Output> {
    let mut files = Vec::new();
    for (path, items) in plan.services.iter().flat_map(|service| &service.variables) {
        files.push(Output {
            name: format!("{}.json", path.trim_start_matches("nomad/jobs/").replace('/', ".")),
            text: format!("{:#}\n", json!({ "Namespace": namespace, "Path": path, "Items": items })),
            command: format!("var put -namespace {namespace} -force -out none @"),
        });
    }
    files
}
