//! A browser on a machine, driven through its WebDriver interface (W3C WebDriver, 2018).

use crate::{Lab, Machine, Process, wait_for};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const DRIVER: &str = "http://127.0.0.1:9515/session";
const TIMEOUT: Duration = Duration::from_secs(90);

// WebDriver's characters for keys.
pub const TAB: char = '\u{e004}';
pub const ENTER: char = '\u{e007}';
pub const ARROW_DOWN: char = '\u{e015}';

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
        // The usual first page asks the internet, and commands would wait until that times out.
        let blank = json!({ "session": { "restore_on_startup": 4, "startup_urls": ["about:blank"] } });
        let options = json!({ "args": ["--headless=new", "--no-sandbox", "--disable-gpu", profile], "prefs": blank });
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

    /// Signs in to the web interface at this URL with a token's secret.
    pub fn sign_in(&self, ui: &str, secret: &str) -> Result<()> {
        self.visit(&format!("{ui}/sign-in"))?;
        self.enter("main input[name=secret]", secret)?;
        self.press(ENTER)?;
        self.see("Sign out")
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

    /// Enters a value into the first field that a CSS selector finds, once there is one.
    pub fn enter(&self, selector: &str, value: &str) -> Result<()> {
        let selector = json!(selector);
        let value = json!(value);
        self.wait_until(&format!(
            "(() => {{ const field = document.querySelector({selector}); if (!field) return false; \
             field.focus(); field.value = {value}; \
             for (const name of ['input', 'change']) field.dispatchEvent(new Event(name, {{ bubbles: true }})); \
             return true; }})()"
        ))
    }

    /// Waits until a JavaScript expression is `true`.
    pub fn wait_until(&self, expression: &str) -> Result<()> {
        let held = wait_for(expression, TIMEOUT, || Ok((self.evaluate(expression)? == json!(true)).then_some(())));
        held.with_context(|| {
            format!("the page shows:\n{}", self.evaluate("document.body.innerText").unwrap_or_default())
        })
    }

    /// Presses a key where the focus is: a character, or one such as [`ENTER`].
    pub fn press(&self, key: char) -> Result<()> {
        let actions = ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key }));
        self.command("actions", &json!({ "actions": [{ "type": "key", "id": "keys", "actions": actions }] })).map(drop)
    }

    /// Moves the mouse to a point of the viewport, in CSS pixels.
    pub fn point_at(&self, x: f64, y: f64) -> Result<()> {
        self.devtools("Input.dispatchMouseEvent", &json!({ "type": "mouseMoved", "x": x, "y": y })).map(drop)
    }

    /// Sets the size of the viewport, in CSS pixels.
    pub fn resize(&self, width: u32, height: u32) -> Result<()> {
        let metrics = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", &metrics).map(drop)
    }

    pub fn prefer_dark(&self, is_dark: bool) -> Result<()> {
        let scheme = json!({ "name": "prefers-color-scheme", "value": if is_dark { "dark" } else { "light" } });
        self.devtools("Emulation.setEmulatedMedia", &json!({ "features": [scheme] })).map(drop)
    }

    /// Saves the viewport as a PNG file.
    pub fn screenshot(&self, path: &Path) -> Result<()> {
        let picture = self.devtools("Page.captureScreenshot", &json!({}))?;
        let encoded = path.with_extension("base64");
        std::fs::write(&encoded, picture["data"].as_str().context("the browser sent no picture")?)?;
        crate::run(Command::new("base64").arg("--decode").arg(&encoded).stdout(std::fs::File::create(path)?))?;
        Ok(std::fs::remove_file(encoded)?)
    }

    /// Runs a script in every page from now on, before the page's own.
    pub fn prepare_pages(&self, script: &str) -> Result<()> {
        self.devtools("Page.addScriptToEvaluateOnNewDocument", &json!({ "source": script })).map(drop)
    }

    /// The value of a JavaScript expression.
    pub fn evaluate(&self, expression: &str) -> Result<Value> {
        self.command("execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    /// Fails if the page has reported errors, such as exceptions and files that are missing.
    pub fn has_no_errors(&self) -> Result<()> {
        let log = self.take_errors()?;
        ensure!(log.as_array().is_some_and(Vec::is_empty), "the browser's console has {log}");
        Ok(())
    }

    /// Like [`Browser::has_no_errors`], after requests that the server was meant to refuse.
    pub fn has_only_refusals(&self) -> Result<()> {
        let log = self.take_errors()?;
        let is_refusal = |entry: &Value| {
            entry["message"].as_str().is_some_and(|text| text.contains("/v1/") && text.contains("with a status of 4"))
        };
        ensure!(log.as_array().is_some_and(|log| log.iter().all(is_refusal)), "the browser's console has {log}");
        Ok(())
    }

    /// A page with unsaved text asks before it is left. The browser logs that instead, because a script has typed the text.
    fn take_errors(&self) -> Result<Value> {
        let mut log = self.command("se/log", &json!({ "type": "browser" }))?;
        let is_about_leaving =
            |entry: &Value| entry["message"].as_str().is_some_and(|text| text.contains("'beforeunload'"));
        log.as_array_mut().context("the browser has no log")?.retain(|entry| !is_about_leaving(entry));
        Ok(log)
    }

    fn devtools(&self, method: &str, parameters: &Value) -> Result<Value> {
        self.command("goog/cdp/execute", &json!({ "cmd": method, "params": parameters }))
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
    let answer = machine.run(&["curl", "-sS", "--max-time", "80", "-d", &body.to_string(), url])?;
    let answer: Value = serde_json::from_str(&answer).with_context(|| format!("{url} answered {answer}"))?;
    ensure!(answer["value"].get("error").is_none(), "{url} answered {answer}");
    Ok(answer["value"].clone())
}
