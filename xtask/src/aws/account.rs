//! moto as an empty AWS account, and the operator's machine, which has a copy of deploy/aws and follows the guide.

use super::guide;
use super::host::{self, MOTO, TIME_LIMIT, finish, text, work_dir};
use super::state::State;
use super::tools::{self, fixture};
use crate::build::{copy, empty_directory, root};
use anyhow::{Context, Result, ensure};
use netns::host::Host;
use netns::{Lab, Machine, Process, wait_for};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

const ACCOUNT_ID: &str = "123456789012";
const EXAMPLE: &str = "deploy/aws/examples/complete";

/// The layout of `cargo xtask dist`. Both tarballs hold the given binary, so that this machine can boot every group.
const PACK: &str = r#"mkdir -p target/dist release/bin release/lib/systemd
strip -o release/bin/meshctl "$BINARY"
cp -r "$UNITS" release/lib/systemd/system
sed -i s,/usr/bin/meshctl,/usr/local/bin/meshctl, release/lib/systemd/system/*
tar -c release | gzip -1 >target/dist/meshctl-0-linux-amd64.tar.gz
ln target/dist/meshctl-0-linux-{amd64,arm64}.tar.gz"#;

pub struct Account<'a> {
    pub operator: Host<'a>,
    pub moto: Machine,
    lab: &'a Lab,
}

impl<'a> Account<'a> {
    pub fn new(lab: &'a Lab) -> Result<Self> {
        empty_directory(work_dir())?;
        // Only the sources: a developer's own state in deploy/aws may describe a real cluster.
        let sources =
            "git ls-files -z --cached --others --exclude-standard deploy/aws | xargs -0 cp --parents -t \"$0\"";
        netns::run(Command::new("sh").args(["-c", sources]).arg(work_dir()).current_dir(root()))?;
        let mut operator = host::new(lab, "operator", None)?;
        for (name, value) in [
            ("AWS_ACCESS_KEY_ID", "testing"),
            ("AWS_SECRET_ACCESS_KEY", "testing"),
            ("AWS_EC2_METADATA_DISABLED", "true"),
            ("LAB_INSTANCES", &text(&empty_directory(instances_dir())?)),
            ("TF_CLI_ARGS", "-no-color"),
            ("TF_CLI_ARGS_init", &format!("-plugin-dir={}", text(&work_dir().join("plugins")))),
            ("TF_CLI_ARGS_apply", "-auto-approve -parallelism=40"),
            ("TF_CLI_ARGS_destroy", "-auto-approve -parallelism=40"),
        ] {
            operator.set(name, value);
        }
        let account = Account { operator, moto: lab.machine("moto")?, lab };
        fs::write(session_file(), format!("cd '{}'\n", text(&work_dir())))?;
        account.mirror_provider()?;
        Ok(account)
    }

    /// Puts the provider where `tofu init` looks for it: under the full address that OpenTofu gives to hashicorp/aws.
    fn mirror_provider(&self) -> Result<()> {
        let required = self.shell("mkdir probe; cp deploy/aws/versions.tf probe; tofu -chdir=probe providers")?;
        let address = required.split_once("provider[").and_then(|(_, rest)| rest.split_once(']'));
        let (address, _) = address.with_context(|| format!("`tofu providers` names no provider: {required}"))?;
        let platform = tools::provider()?;
        let versions = platform.ancestors().nth(2).context("the provider is in an unexpected place")?;
        let mirrored = work_dir().join("plugins").join(address).join(platform.strip_prefix(versions)?);
        fs::create_dir_all(mirrored.parent().context("a path without a directory")?)?;
        Ok(symlink(platform, mirrored)?)
    }

    pub fn lint(&self) -> Result<String> {
        self.shell(&format!(
            "tofu fmt -check -recursive -diff deploy/aws
            tofu -chdir={EXAMPLE} init
            tofu -chdir={EXAMPLE} validate
            cd deploy/aws && tflint --recursive"
        ))?;
        Ok(String::new())
    }

    pub fn test_inputs(&self) -> Result<String> {
        let output = self.shell("cd deploy/aws; tofu init; tofu test")?;
        Ok(output.lines().last().unwrap_or_default().to_owned())
    }

    pub fn pack(&self, binary: &Path) -> Result<String> {
        let binary = binary.canonicalize().with_context(|| format!("failed to find {}", binary.display()))?;
        let mut pack = Command::new("bash");
        pack.args(["-e", "-o", "pipefail", "-c", PACK]).current_dir(work_dir());
        netns::run(pack.env("BINARY", binary).env("UNITS", root().join("packaging/systemd")))?;
        self.shell("cp -r release/bin /usr/local")
    }

    pub fn start_moto(&self) -> Result<Process> {
        let (host, port) = MOTO.split_once(':').context("an address without a port")?;
        let python = text(&tools::python().join("bin/python"));
        let server = text(&fixture("mock_aws.py"));
        let mark = format!("MESHCTL_LAB={}", self.lab.name());
        let words = ["env", "-i", &mark, "AWS_EC2_METADATA_DISABLED=true", &python, "-I", &server, MOTO];
        let moto = self.lab.spawn(&self.moto, "moto", &words)?;
        let probe = format!("curl -fsS --noproxy * http://{MOTO}/moto-api/");
        wait_for("moto to listen", TIME_LIMIT, || self.moto.sh(&probe).map(Some))?;
        host::relay_to(&self.operator, &self.moto, MOTO)?;
        // The provider puts the account's ID in front of the host name of S3 Control.
        let endpoint = format!("export AWS_ENDPOINT_URL_S3_CONTROL=http://localhost:{port}");
        self.shell(&format!(
            "echo {host} {ACCOUNT_ID}.localhost >>/etc/hosts; echo {endpoint} >>'{}'",
            text(&session_file())
        ))?;
        Ok(moto)
    }

    pub fn create(&self) -> Result<String> {
        for file in ["variants.tf", "example_override.tf"] {
            copy(&fixture(file), &work_dir().join(EXAMPLE).join(file))?;
        }
        Ok(line_with(&self.guide_output("Create the cluster")?, "Apply complete")?.to_owned())
    }

    pub fn destroy(&self) -> Result<String> {
        let output = self.guide_output("Remove everything")?;
        let left = self.shell(
            "tofu state list
            aws s3 ls
            aws autoscaling describe-auto-scaling-groups --query AutoScalingGroups --output text",
        )?;
        ensure!(left.trim().is_empty(), "`tofu destroy` left these behind:\n{left}");
        Ok(line_with(&output, "Destroy complete")?.to_owned())
    }

    /// Waits for two more snapshots, because the first may have been under way already. The output of a section includes
    /// that of its earlier runs, so deleted snapshots still count.
    pub fn wait_for_snapshot(&self) -> Result<()> {
        let listed = || -> Result<BTreeSet<String>> {
            Ok(self
                .guide_output("Snapshots")?
                .lines()
                .filter(|line| line.ends_with(".snap"))
                .map(str::to_owned)
                .collect())
        };
        let before = listed()?.len();
        wait_for("new snapshots in the bucket", TIME_LIMIT / 5, || Ok((listed()?.len() >= before + 2).then_some(())))
    }

    pub fn follow_guide(&self, heading: &str) -> Result<String> {
        self.guide_output(heading).map(|_| String::new())
    }

    /// Runs a section's commands. As in one terminal, the next section keeps their directory and exported variables.
    pub fn guide_output(&self, heading: &str) -> Result<String> {
        let commands = guide::section(heading)?;
        let session = text(&session_file());
        let script = format!(". '{session}'\n{commands}\n{{ export -p; printf 'cd %q\\n' \"$PWD\"; }} >'{session}'");
        finish(&mut self.operator.spawn(&format!("guide-{}", heading.to_lowercase().replace(' ', "-")), &script)?)
    }

    /// Runs a script where the guide has left off.
    pub fn shell(&self, script: &str) -> Result<String> {
        self.operator.run(&format!(". '{}'\n{script}", text(&session_file())))
    }

    pub fn json(&self, script: &str) -> Result<Value> {
        serde_json::from_str(&self.shell(script)?).with_context(|| format!("`{script}` printed invalid JSON"))
    }

    pub fn state(&self) -> Result<State> {
        Ok(State::new(&self.json("tofu state pull")?))
    }
}

/// Has a file for each instance, with the ID of a process in its namespaces. The stand-in for Session Manager reads it.
pub fn instances_dir() -> PathBuf {
    work_dir().join("instances")
}

fn session_file() -> PathBuf {
    work_dir().join("session.sh")
}

pub fn line_with<'a>(output: &'a str, text: &str) -> Result<&'a str> {
    output.lines().find(|line| line.contains(text)).with_context(|| format!("expected \"{text}\" in:\n{output}"))
}
