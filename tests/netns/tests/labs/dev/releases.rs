//! The exit codes that a pipeline relies on, and the manual's recipe for a release.

use super::Dev;
use anyhow::{Context, Result, ensure};
use netns::artifacts;
use std::fs;

const BATCH: &str = r#"type = "batch""#;

pub fn check(dev: &Dev) -> Result<()> {
    report_broken_results(dev)?;
    follow_the_recipe(dev)
}

/// Writes `NAME.nomad.hcl` for a job that runs the script, with the variable `release` in `$RELEASE`.
fn write_job(dev: &Dev, name: &str, settings: &str, script: &str) -> Result<()> {
    let text = format!(
        r#"variable "release" {{ default = "0" }}
        job "{name}" {{
          {settings}
          group "g" {{
            restart {{
              attempts = 0
              mode = "fail"
            }}
            task "t" {{
              driver = "raw_exec"
              config {{
                command = "/bin/sh"
                args = ["-c", {script:?}]
              }}
              env {{ RELEASE = var.release }}
              resources {{ cpu = 20 }}
            }}
          }}
        }}"#
    );
    Ok(fs::write(dev.lab.dir().join(format!("{name}.nomad.hcl")), text)?)
}

/// Runs a script in the lab's directory, and compares its exit code and a part of its output.
fn expect(dev: &Dev, script: &str, code: i32, text: &str) -> Result<()> {
    let prelude = format!("exec 2>&1; cd {:?}; meshctl() {{ {:?} \"$@\"; }}", dev.lab.dir(), artifacts::binary());
    let output = dev.machine.command(&["sh", "-c", &format!("{prelude}\n{script}")]).output()?;
    let printed = String::from_utf8_lossy(&output.stdout);
    ensure!(
        output.status.code() == Some(code) && printed.contains(text),
        "expected code {code} and {text:?} from\n{script}\nbut got {} and\n{printed}",
        output.status
    );
    Ok(())
}

fn report_broken_results(dev: &Dev) -> Result<()> {
    let once = format!("{BATCH}\nreschedule {{ attempts = 0 }}");
    let fails = "echo out $((6 * 7)); exit 7";
    write_job(dev, "once", &once, fails)?;
    write_job(dev, "asked", &format!("{once}\nparameterized {{}}"), fails)?;
    write_job(dev, "yearly", &format!("{once}\nperiodic {{ cron = \"0 0 1 1 *\" }}"), fails)?;
    let breaks_later = format!("test -e {:?} && sleep 1 && exit 1; exec sleep 600", dev.lab.dir().join("broken"));
    write_job(dev, "everywhere", r#"type = "system""#, &breaks_later)?;

    let cases = [
        ("meshctl job run -wait once.nomad.hcl", 7, "| out 42"),
        ("meshctl job run once.nomad.hcl", 1, "has failed earlier"),
        ("meshctl job run -wait asked.nomad.hcl", 1, "only when it is launched"),
        ("meshctl job run asked.nomad.hcl && meshctl job dispatch -wait asked", 7, "| out 42"),
        ("meshctl job run yearly.nomad.hcl && meshctl job periodic force -wait yearly", 7, "| out 42"),
        ("meshctl job run -wait everywhere.nomad.hcl", 1, "is for batch jobs"),
        ("meshctl job run everywhere.nomad.hcl", 0, "stayed healthy"),
        ("touch broken; meshctl job restart everywhere", 1, "has not stayed healthy"),
        ("meshctl job stop -purge -yes everywhere", 0, ""),
    ];
    cases.into_iter().try_for_each(|(script, code, text)| expect(dev, script, code, text))
}

fn follow_the_recipe(dev: &Dev) -> Result<()> {
    let page = fs::read_to_string(artifacts::repository_file("docs/jobs/deployments.md"))?;
    let (_, section) = page.split_once("## Release from a pipeline").context("the manual has no recipe")?;
    let block = section.split("```").nth(1).and_then(|block| block.strip_prefix("sh")).context("no script")?;
    // The lab has a job `web` already.
    let recipe = block.replace(" web", " shop");

    let once = format!("{BATCH}\nreschedule {{ attempts = 0 }}");
    write_job(dev, "migrate", &once, "echo migrated to $RELEASE; test $RELEASE != bad-schema")?;
    write_job(dev, "shop", "update { min_healthy_time = \"500ms\" }", "exec sleep 600")?;
    let prepare = "echo 'test $RELEASE != bad-page' > smoke-test; chmod +x smoke-test; meshctl job run shop.nomad.hcl";
    expect(dev, prepare, 0, "")?;
    for (release, code) in [("good", 0), ("bad-schema", 1), ("bad-page", 1)] {
        expect(dev, &format!("export RELEASE={release}\n{recipe}"), code, &format!("migrated to {release}"))?;
        expect(dev, "meshctl job inspect shop", 0, r#""RELEASE": "good""#)?;
    }
    expect(dev, "meshctl job stop -purge -yes shop", 0, "")
}
