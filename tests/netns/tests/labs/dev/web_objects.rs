//! The web interface's lists, pickers, search and editors, with markup wherever users may write text.

use super::{Dev, US};
use anyhow::{Context, Result, ensure};
use netns::browser::{ARROW_DOWN, Browser, ENTER};
use serde_json::{Value, json};

const UI: &str = "http://127.0.0.1:4646/ui";
const HOSTILE: &str = "<img src=x onerror=alert(1)>\"'&amp;";

/// Two more than a page of a table has rows.
const KEYS: u32 = 52;

/// Its two logs alternate by the times that they state.
const DUET: &str = r#"job "duet" {
      group "g" {
        count = 2
        task "t" {
          driver = "raw_exec"
          config {
            command = "/bin/sh"
            args = ["-c", <<-EOF
              for tens in 1 2; do echo 2026-01-01T00:00:"$tens"${NOMAD_ALLOC_INDEX}Z; done
              while sleep 1; do echo '<img src=x>' $((round += 1)) >&2; done
            EOF
            ]
          }
          resources { cpu = 20 }
        }
      }
    }"#;

const JOBS: [&str; 2] = [
    r#"job "talker" {
      namespace = "blue"
      group "g" {
        task "t" {
          driver = "raw_exec"
          config {
            command = "/bin/sh"
            args = ["-c", "printf 'calm\\n\\033[31mred <img src=x>\\033[0m alert\\n'; exec sleep 600"]
          }
        }
      }
    }"#,
    r#"job "whale" {
      group "g" {
        task "t" {
          driver = "raw_exec"
          config { command = "/bin/true" }
          resources { memory = 9000000 }
        }
      }
    }"#,
];

pub fn check(dev: &Dev, browser: &Browser) -> Result<()> {
    let page = Page { dev, browser };
    page.create_a_namespace()?;
    for job in JOBS {
        dev.meshctl(&["job", "run", "-detach", &page.file("job.nomad.hcl", job)?])?;
    }
    page.sort_and_filter_jobs()?;
    page.explain_an_evaluation()?;
    page.search_for_a_log()?;
    page.merge_the_logs_of_a_job()?;
    page.look_at_servers_and_certificates()?;
    page.turn_pages()?;
    browser.has_no_errors()?;
    // The page's blocking query may be answered with 404 before the deletion is.
    page.delete_a_volume()?;
    page.correct_a_job_file()?;
    page.edit_an_intention()?;
    let _us = dev.link_another_region()?;
    page.sign_in_to_the_other_region()?;
    let secret = page.create_a_policy_and_a_token()?;
    page.lack_permission(&secret)?;
    browser.visit("about:blank")?;
    browser.has_only_refusals()
}

struct Page<'a> {
    dev: &'a Dev,
    browser: &'a Browser,
}

impl Page<'_> {
    fn create_a_namespace(&self) -> Result<()> {
        self.visit("namespaces/new")?;
        self.fill(&[("Name", "blue"), ("Description", "first")])?;
        self.browser.click("Create")?;
        self.browser.see("blue\tfirst")?;
        self.browser.click("blue")?;
        // The second save needs the index of the first.
        for description in ["second", HOSTILE] {
            self.fill(&[("Description", description)])?;
            self.browser.wait_until("!document.body.innerText.includes('Saved.')")?;
            self.browser.click("Save")?;
            self.browser.see("Saved.")?;
        }
        self.browser.click("Namespaces")?;
        self.see_as_text(HOSTILE)
    }

    fn sort_and_filter_jobs(&self) -> Result<()> {
        self.visit("jobs")?;
        self.browser.see("memory exhausted on 1 node")?;
        self.first_column_is(&["whale", "talker", "web"])?;
        self.browser.click("Job")?;
        self.first_column_is(&["talker", "web", "whale"])?;
        self.browser.click("Job")?;
        self.first_column_is(&["whale", "web", "talker"])?;
        self.browser.click("Stopped 1")?;
        self.first_column_is(&["web"])?;
        self.browser.enter("select[aria-label=Namespace]", "blue")?;
        self.first_column_is(&["talker"])?;
        self.browser.click("Allocations")?;
        self.browser.wait_until("location.pathname + location.search === '/ui/allocations?namespace=blue'")?;
        self.browser.see("talker\tg[0]\trunning")
    }

    fn explain_an_evaluation(&self) -> Result<()> {
        self.visit("evaluations")?;
        self.browser.enter("main input[type=search]", "WHA")?;
        self.browser.wait_until("document.querySelectorAll('tbody tr').length === 1")?;
        self.browser.see("blocked")?;
        self.browser.evaluate("document.querySelector('td a.id').click()")?;
        self.browser.see("1 allocation of g cannot be placed")?;
        self.browser.see("memory exhausted on 1 node")
    }

    fn search_for_a_log(&self) -> Result<()> {
        for key in "/talk".chars() {
            self.browser.press(key)?;
        }
        self.browser.see("talker.g[0]")?;
        self.browser.press(ARROW_DOWN)?;
        self.browser.wait_until("document.querySelector('[aria-selected=true]').innerText.includes('Allocation')")?;
        self.browser.press(ENTER)?;
        self.see_as_text("calm\nred <img src=x> alert")?;
        let colour = "getComputedStyle(document.querySelector('.log .line > span')).color";
        self.browser.wait_until(&format!("{colour} === 'rgb(244, 113, 116)'"))?;
        self.browser.enter("input[aria-label='Search the output']", "X> AL")?;
        self.browser.see("1 matching line")?;
        let marked = self.browser.evaluate("[...document.querySelectorAll('mark')].map((one) => one.textContent)")?;
        ensure!(marked == json!(["x>", " al"]), "the match across two colours is marked as {marked}");
        self.browser.wait_until("!document.querySelector('.log').innerText.includes('calm')")
    }

    fn merge_the_logs_of_a_job(&self) -> Result<()> {
        self.dev.meshctl(&["job", "run", "-detach", &self.file("job.nomad.hcl", DUET)?])?;
        self.visit("jobs/duet@default/logs")?;
        // These lines are written while the page is open.
        self.see_as_text("g[0] t stderr | <img src=x> 2")?;
        self.see_as_text("g[1] t stderr | <img src=x> 2")?;
        self.browser.enter("input[aria-label='Search the output']", "x> 1")?;
        self.browser.wait_until("!document.querySelector('.log').innerText.includes('stdout')")?;
        self.browser.enter("input[aria-label='Search the output']", "")?;
        self.browser.enter("select[aria-label=Output]", "stdout")?;
        let lines = "[...document.querySelectorAll('.log .line')].map((line) => line.textContent)";
        let slots_and_seconds = format!("{lines}.map((line) => line.slice(9, 13) + line.slice(-4)).join(' ')");
        self.browser.wait_until(&format!("{slots_and_seconds} === 'g[0]:10Z g[1]:11Z g[0]:20Z g[1]:21Z'"))?;
        self.browser.click("Servers")?;
        self.dev.meshctl(&["job", "stop", "-purge", "-detach", "duet"]).map(drop)
    }

    fn look_at_servers_and_certificates(&self) -> Result<()> {
        self.browser.see("leader\thealthy")?;
        self.browser.evaluate("document.querySelector('tbody a').click()")?;
        self.browser.see("Linux version")?;
        self.browser.click("Certificates")?;
        self.browser.see("in 9 years")?;
        self.browser.see("The server that sent this page")?;
        self.browser.see("No node has reported a certificate")?;
        self.browser.click("Overview")?;
        self.browser.see("Memory allocated")
    }

    fn correct_a_job_file(&self) -> Result<()> {
        self.visit("jobs/run")?;
        let file = format!("# {HOSTILE}\n{}", JOBS[1]);
        self.browser.enter("textarea", &file.replace("driver =", "drivre = 1\ndriver ="))?;
        self.see_as_text(HOSTILE)?;
        self.browser.click("Line 5")?;
        let line = "document.querySelectorAll('.pce-line')[4]";
        self.browser.wait_until(&format!("{line}.dataset.problem.includes('unknown key `drivre`')"))?;
        self.browser.wait_until("getSelection().toString() === 'drivre = 1'")?;
        // The style sheets, which number the lines and colour them, pass the content security policy.
        self.browser.wait_until(&format!("getComputedStyle({line}, '::before').content === 'counter(line)'"))?;
        let colour = "getComputedStyle(document.querySelector('.token.string')).color";
        self.browser.wait_until(&format!("{colour} === 'rgb(18, 117, 63)'"))?;
        self.browser.enter("textarea", &file)?;
        self.browser.wait_until("!document.querySelector('[data-problem], .editor-problems li')")?;
        // The browser agrees to discard the text.
        self.browser.click("Jobs")?;
        self.browser.wait_until("location.pathname === '/ui/jobs'")
    }

    fn turn_pages(&self) -> Result<()> {
        let put = |number| json!({ "KV": { "Verb": "set", "Key": format!("many/k{number}"), "Value": "" } });
        let body = Value::from_iter((1..=KEYS).map(put)).to_string();
        self.dev.machine.run(&["curl", "-sf", "-X", "PUT", "-d", &body, "http://127.0.0.1:8500/v1/txn"])?;
        self.visit("keys/in/many/")?;
        self.browser.click("Key")?;
        self.browser.see("k9\nk10\n")?;
        self.browser.click("Next")?;
        self.first_column_is(&["k51", "k52"])?;
        self.browser.see("51–52 of 52")
    }

    fn delete_a_volume(&self) -> Result<()> {
        let file = self.file("volume.hcl", "type = \"host\"\nname = \"data\"\n")?;
        self.dev.meshctl(&["volume", "create", "-detach", &file])?;
        self.visit("volumes")?;
        self.browser.see("No CSI volumes")?;
        self.browser.click("data")?;
        self.browser.see("No allocation uses this volume")?;
        self.browser.click("Delete")?;
        self.browser.see("No host volumes")
    }

    fn edit_an_intention(&self) -> Result<()> {
        let create = |description| {
            self.visit("intentions/new?source=blue/talker&destination=web")?;
            self.fill(&[("Description", description)])?;
            self.browser.click("Create")
        };
        create(HOSTILE)?;
        self.see_as_text(&format!("blue/talker\tallow\tweb\t{HOSTILE}"))?;
        create("must not replace the first")?;
        self.browser.see("It exists already")?;
        self.browser.click("Intentions")?;
        self.browser.click("Edit")?;
        self.browser.click("Deny")?;
        self.browser.wait_until("document.querySelector('[aria-pressed=true]').innerText === 'Deny'")?;
        self.browser.click("Save")?;
        self.see_as_text(&format!("blue/talker\tdeny\tweb\t{HOSTILE}"))
    }

    /// Unlike `dev`, its server asks for tokens.
    fn sign_in_to_the_other_region(&self) -> Result<()> {
        self.visit("tokens")?;
        self.browser.see("Access control is off")?;
        self.browser.enter("select[aria-label=Region]", "us")?;
        self.browser.see("Sign in to see tokens")?;
        let token = self.dev.meshctl(&["-address", US, "acl", "bootstrap", "-json"])?;
        self.sign_in(serde_json::from_str::<Value>(&token)?["SecretID"].as_str().context("no secret")?)?;
        self.browser.see("management")
    }

    /// Returns the token's secret.
    fn create_a_policy_and_a_token(&self) -> Result<String> {
        self.browser.click("Policies")?;
        self.browser.click("New policy")?;
        self.fill(&[("Name", "readers"), ("Description", HOSTILE), ("Rules", "namespace {")])?;
        self.browser.click("Create")?;
        self.browser.see("failed to parse rules")?;
        self.fill(&[("Rules", "namespace \"default\" { policy = \"read\" }")])?;
        self.browser.click("Create")?;
        self.see_as_text(&format!("readers\t{HOSTILE}"))?;

        self.browser.click("Tokens")?;
        self.browser.click("New token")?;
        self.fill(&[("Name", HOSTILE), ("Expires after", "1h")])?;
        self.browser.evaluate("document.querySelector('[value=readers]').click()")?;
        self.browser.click("Create")?;
        self.browser.see("The token was created")?;
        let secret = self.browser.evaluate("document.querySelector('.copyable code').textContent")?;
        self.browser.click("Done")?;
        self.browser.click(HOSTILE)?;
        self.browser.see("Accessor ID")?;
        self.see_as_text(HOSTILE)?;
        self.fill(&[("Name", "renamed")])?;
        self.browser.click("Save")?;
        self.browser.see("Saved.")?;
        let listed = self.dev.meshctl(&["-address", US, "acl", "token", "list"])?;
        ensure!(listed.contains("renamed"), "the other region has the tokens {listed}");
        Ok(secret.as_str().context("no secret")?.to_owned())
    }

    fn lack_permission(&self, secret: &str) -> Result<()> {
        self.browser.click("Sign out")?;
        self.browser.wait_until("document.querySelector('h1')?.innerText === 'Overview' && !sessionStorage.length")?;
        self.visit("jobs?region=us")?;
        self.sign_in(secret)?;
        self.browser.see("No jobs yet")?;
        self.browser.click("Tokens")?;
        self.browser.see("Your token may not read tokens")
    }

    fn visit(&self, page: &str) -> Result<()> {
        self.browser.visit(&format!("{UI}/{page}"))
    }

    fn sign_in(&self, secret: &str) -> Result<()> {
        self.browser.enter("main input[name=secret]", secret)?;
        self.browser.press(ENTER)
    }

    /// Enters values into the fields with these labels.
    fn fill(&self, fields: &[(&str, &str)]) -> Result<()> {
        fields.iter().try_for_each(|(label, value)| self.browser.enter(&format!("main [name='{label}']"), value))
    }

    fn see_as_text(&self, text: &str) -> Result<()> {
        self.browser.see(text)?;
        ensure!(self.browser.evaluate("document.querySelector('main img')")?.is_null(), "{text} became markup");
        Ok(())
    }

    fn first_column_is(&self, cells: &[&str]) -> Result<()> {
        let shown = "[...document.querySelectorAll('tbody td:first-child')].map((cell) => cell.innerText).join()";
        self.browser.wait_until(&format!("{shown} === {}", json!(cells.join(","))))
    }

    /// Writes a file, and returns its path.
    fn file(&self, name: &str, text: &str) -> Result<String> {
        let path = self.dev.lab.dir().join(name);
        std::fs::write(&path, text)?;
        Ok(path.display().to_string())
    }
}
