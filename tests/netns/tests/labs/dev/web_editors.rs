//! A save in the web interface changes only what the person has changed, against the version that they saw.

use super::{Dev, TIMEOUT};
use anyhow::{Result, ensure};
use netns::browser::Browser;
use netns::{artifacts, wait_for};
use serde_json::json;

const UI: &str = "http://127.0.0.1:4646/ui";
const JOB: &str = r#"variable "tag" { default = "1" }
job "edited" {
  meta {
    tag  = var.tag
    note = "first"
  }
  group "g" {
    count = 1
    task "t" {
      driver = "raw_exec"
      config {
        command = "/bin/sleep"
        args    = ["600"]
      }
      resources { cpu = 20 }
    }
  }
}
"#;

pub fn check(dev: &Dev, browser: &Browser) -> Result<()> {
    edit_a_job(dev, browser)?;
    edit_a_key(dev, browser)?;
    sign_out_in_another_tab(browser)
}

fn edit_a_job(dev: &Dev, browser: &Browser) -> Result<()> {
    let file = dev.lab.dir().join("edited.nomad.hcl");
    std::fs::write(&file, JOB)?;
    dev.machine.run(&[
        "env",
        "NOMAD_VAR_tag=2",
        &artifacts::binary(),
        "job",
        "run",
        "-detach",
        &file.to_string_lossy(),
    ])?;
    dev.meshctl(&["job", "scale", "-detach", "edited", "2"])?;
    let edit = || {
        browser.visit(&format!("{UI}/jobs/edited@default/definition"))?;
        browser.wait_until("document.querySelector('textarea')?.value.includes('first') === true")?;
        browser.enter("textarea", &JOB.replace("first", "second"))
    };

    // A colleague changes the job meanwhile.
    edit()?;
    dev.meshctl(&["job", "scale", "-detach", "edited", "3"])?;
    browser.click("Plan")?;
    browser.see("The job was changed after you opened it")?;

    // A link does not discard the text against the person's will.
    browser.evaluate("(window.asked = 0, window.confirm = () => (window.asked += 1, false), 0)")?;
    browser.click("Jobs")?;
    browser.wait_until("asked === 1 && document.querySelector('textarea').value.includes('second')")?;

    edit()?;
    browser.click("Plan")?;
    browser.click("Run")?;
    let template = "{{.Meta.note}} {{.Meta.tag}} {{(index .TaskGroups 0).Count}}";
    wait_for("the edit, with the variable and the count as they were", TIMEOUT, || {
        let state = dev.meshctl(&["job", "inspect", "-t", template, "edited"])?;
        ensure!(state.trim() == "second 2 3", "the job has {state}");
        Ok(Some(()))
    })
}

fn edit_a_key(dev: &Dev, browser: &Browser) -> Result<()> {
    const FLAGS: &str = "9007199254740993";
    dev.meshctl(&["kv", "put", "-flags", FLAGS, "windows", "a\r\nb\r\n"])?;
    browser.visit(&format!("{UI}/keys/key/windows"))?;
    browser.enter("main textarea", "a!\nb\n")?;
    browser.click("Save")?;
    wait_for("the edit, with the line ends and the flags as they were", TIMEOUT, || {
        let stored = dev.machine.run(&["curl", "-s", "http://127.0.0.1:8500/v1/kv/windows"])?;
        // The value is "a!\r\nb\r\n".
        ensure!(stored.contains("YSENCmINCg==") && stored.contains(FLAGS), "the key is {stored}");
        Ok(Some(()))
    })
}

/// The terminal runs in a second window, which has a copy of the first one's token.
fn sign_out_in_another_tab(browser: &Browser) -> Result<()> {
    browser.visit(&format!("{UI}/jobs"))?;
    browser.see("Run a job")?;
    let terminal = json!("/ui/exec/edited/g/t?command=/bin/sh");
    browser.evaluate(&format!(
        "(sessionStorage.setItem('meshctl-token', 'pasted'), window.other = window.open({terminal}), 0)"
    ))?;
    browser.wait_until("other.document.querySelector('.terminal') !== null")?;
    browser.evaluate("(import('/ui/assets/api.js').then(({ signOut }) => signOut()), 0)")?;
    browser.wait_until("other.location.pathname === '/ui/' && other.sessionStorage.length === 0")
}
