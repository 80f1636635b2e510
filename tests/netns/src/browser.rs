//! A browser on a machine, driven through its WebDriver interface (W3C WebDriver, 2018).

use crate::{Lab, Machine, Process, wait_for};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::time::Duration;

const DRIVER: &str = "http://127.0.0.1:9515/session";
const TIMEOUT: Duration = Duration::from_secs(30);

pub struct Browser {
    machine: Machine,
    session: String,
    _driver: Process,
}

impl Browser {
    /// It agrees to every question that a page asks.
    pub fn open(lab: &Lab, machine: &Machine) -> Result<Browser> {
        let driver = lab.spawn(machine, "browser", &["chromedriver", "--port=9515"])?;
        let profile = format!("--user-data-dir={}", lab.dir().join("browser").display());
        let options = json!({ "args": ["--headless=new", "--no-sandbox", "--disable-gpu", profile] });
        let wanted = json!({
            "goog:chromeOptions": options,
            "goog:loggingPrefs": { "browser": "SEVERE" },
            "unhandledPromptBehavior": "accept",
        });
        let open = json!({ "capabilities": { "alwaysMatch": wanted } });
        let answer = wait_for("the browser", TIMEOUT, || Ok(send(machine, DRIVER, &open).ok()))?;
        let id = answer["sessionId"].as_str().with_context(|| format!("no session in {answer}"))?;
        Ok(Browser { machine: machine.clone(), session: format!("{DRIVER}/{id}"), _driver: driver })
    }

    pub fn visit(&self, url: &str) -> Result<()> {
        self.command("url", &json!({ "url": url })).map(drop)
    }

    /// Waits until the page shows a text. Cells of a table are separated by tabs.
    pub fn see(&self, text: &str) -> Result<()> {
        let mut shown = String::new();
        let seen = wait_for(text, TIMEOUT, || {
            shown = self.evaluate("document.body.innerText")?.as_str().unwrap_or_default().to_owned();
            Ok(shown.contains(text).then_some(()))
        });
        seen.with_context(|| format!("the page shows:\n{shown}"))
    }

    /// Clicks on the link or button with exactly this text, once there is one. The click comes after the command, which
    /// would otherwise end at a question that the page asks.
    pub fn click(&self, text: &str) -> Result<()> {
        let find =
            format!("[...document.querySelectorAll('a, button')].find((one) => one.textContent.trim() === {text:?})");
        let click =
            format!("(() => {{ const found = {find}; setTimeout(() => found?.click()); return Boolean(found); }})()");
        wait_for(text, TIMEOUT, || Ok((self.evaluate(&click)? == json!(true)).then_some(())))
    }

    /// Enters a value into the first field that a CSS selector finds.
    pub fn enter(&self, selector: &str, value: &str) -> Result<()> {
        let (selector, value) = (json!(selector), json!(value));
        let enter = format!(
            "(() => {{ const field = document.querySelector({selector}); field.value = {value}; \
             for (const name of ['input', 'change']) field.dispatchEvent(new Event(name, {{ bubbles: true }})); }})()"
        );
        self.evaluate(&enter).map(drop)
    }

    /// The value of a JavaScript expression.
    pub fn evaluate(&self, expression: &str) -> Result<Value> {
        self.command("execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    /// Fails if the page has reported errors, such as exceptions and files that are missing.
    pub fn has_no_errors(&self) -> Result<()> {
        let log = self.command("se/log", &json!({ "type": "browser" }))?;
        ensure!(log.as_array().is_some_and(Vec::is_empty), "the browser's console has {log}");
        Ok(())
    }

    fn command(&self, path: &str, body: &Value) -> Result<Value> {
        send(&self.machine, &format!("{}/{path}", self.session), body)
    }
}

impl Drop for Browser {
    /// The driver would leave the browser's own processes behind.
    fn drop(&mut self) {
        self.machine.run(&["curl", "-s", "-X", "DELETE", &self.session]).ok();
    }
}

fn send(machine: &Machine, url: &str, body: &Value) -> Result<Value> {
    let answer = machine.run(&["curl", "-sS", "--max-time", "30", "-d", &body.to_string(), url])?;
    let answer: Value = serde_json::from_str(&answer).with_context(|| format!("{url} answered {answer}"))?;
    ensure!(answer["value"].get("error").is_none(), "{url} answered {answer}");
    Ok(answer["value"].clone())
}
