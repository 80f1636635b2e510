//! Pulls an image from ECR with only an instance's role. moto issues the login, but serves no images, so a registry that
//! accepts only that login stands in for ECR's.

use super::account::{Account, line_with};
use super::host::{text, work_dir};
use super::vpc::{EXTERNAL, address_in};
use crate::setup;
use anyhow::Result;
use netns::Lab;
use netns::host::Host;
use serde_json::json;
use std::fs;
use test_images::programs;
use test_images::registry::Storage;

const REGISTRY: &str = "123456789012.dkr.ecr.eu-west-1.amazonaws.com";
const GREETING: &str = "hello from ECR";

const JOB: &str = r#"job "pull" {
  type = "batch"
  group "main" {
    task "main" {
      driver = "docker"
      config { image = "REGISTRY/app:1" }
    }
  }
}"#;

/// Leads a node to the stand-in, and hides this machine's Docker from it, so that it uses the built-in runtime.
pub fn prepare(node: &Host<'_>) -> Result<()> {
    let address = address_in(EXTERNAL, 2)?;
    node.run(&format!(
        r#"echo {address} {REGISTRY} >>/etc/hosts
        printf 'client {{\ncontainers {{\nregistry "{REGISTRY}" {{ insecure = true }}\n}}\n}}\n' >/etc/meshctl/ecr.hcl
        for program in /usr/bin/dockerd /usr/sbin/dockerd; do [ ! -f $program ] || mount --bind /dev/null $program; done"#
    ))
    .map(drop)
}

pub fn pull(lab: &Lab, account: &Account<'_>) -> Result<String> {
    setup::lab_with(&["registry", "busybox"])?;
    let storage = Storage::new(&work_dir().join("ecr"));
    storage.publish("app", "1", &[&programs::busybox(json!({ "Cmd": ["echo", GREETING] }))]);
    let dir = text(&work_dir().join("ecr"));
    account.shell(&format!(
        r#"password=$(aws ecr get-login-password)
        perl -e 'print "AWS:", crypt($ARGV[0], q($2b$04$abcdefghijklmnopqrstuu))' "$password" >'{dir}/htpasswd'
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ecr -keyout '{dir}/key' -out '{dir}/certificate'"#
    ))?;

    let address = address_in(EXTERNAL, 2)?;
    let settings = format!(
        "  tls: {{certificate: {dir}/certificate, key: {dir}/key}}\nauth: {{htpasswd: {{realm: ecr, path: {dir}/htpasswd}}}}\n"
    );
    let command = storage.command(&format!("{address}:443"), &settings);
    let _registry = lab.spawn(&account.operator.machine, "ecr", &command.each_ref().map(String::as_str))?;

    fs::write(format!("{dir}/pull.nomad.hcl"), JOB.replace("REGISTRY", REGISTRY))?;
    let output = account.shell(&format!(
        "meshctl job run -detach '{dir}/pull.nomad.hcl'
        timeout 60 sh -c 'until meshctl job logs pull | grep hello; do sleep 1; done' || meshctl job status pull"
    ))?;
    Ok(line_with(&output, GREETING)?.to_owned())
}
