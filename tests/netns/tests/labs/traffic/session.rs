//! A browser that is signed in to the web interface of a cluster's first server.

use super::shop::TIMEOUT;
use anyhow::{Context, Result, ensure};
use netns::browser::Browser;
use netns::{Cluster, wait_for};
use serde_json::json;

pub struct Session {
    pub browser: Browser,
}

impl Session {
    pub fn open(cluster: &Cluster) -> Result<Session> {
        let browser = Browser::open(&cluster.lab, &cluster.servers[0].machine)?;
        browser.resize(1440, 900)?;
        browser.visit(cluster.meshctl(&["ui", "-authenticate"])?.trim())?;
        let session = Session { browser };
        session.text_of(".stat")?;
        Ok(session)
    }

    /// `page` is the address after `/ui/`.
    pub fn visit(&self, page: &str) -> Result<()> {
        self.browser.visit(&format!("http://127.0.0.1:4646/ui/{page}"))
    }

    /// The texts of the elements that a CSS selector finds now.
    pub fn texts(&self, selector: &str) -> Result<Vec<String>> {
        let texts = format!("[...document.querySelectorAll({})].map((one) => one.innerText)", json!(selector));
        Ok(serde_json::from_value(self.browser.evaluate(&texts)?)?)
    }

    /// Waits for an element, and returns its text.
    pub fn text_of(&self, selector: &str) -> Result<String> {
        self.find(selector, "")
    }

    /// Waits for an element whose text contains `part`, and returns that text.
    pub fn find(&self, selector: &str, part: &str) -> Result<String> {
        let found = wait_for(&format!("{part:?} in {selector}"), TIMEOUT, || {
            Ok(self.texts(selector)?.into_iter().find(|text| text.contains(part)))
        });
        found.with_context(|| format!("the page shows:\n{}", self.texts("main").unwrap_or_default().concat()))
    }

    /// Waits for an element, and gives it the focus and a click.
    pub fn select(&self, selector: &str) -> Result<()> {
        let element = format!("document.querySelector({})", json!(selector));
        self.browser.wait_until(&format!("((one) => (one?.focus(), one?.click(), Boolean(one)))({element})"))
    }

    /// Pauses the live views of this tab. A click on an edge would otherwise tap its flows, which holds up the nodes.
    pub fn pause_taps(&self) -> Result<()> {
        self.browser.click("Pause")?;
        self.find(".live [role=status]", "Paused").map(drop)
    }

    /// Fails if the table with this label shows only a part of its columns without scrolling.
    pub fn expect_whole_table(&self, label: &str) -> Result<()> {
        let frame = format!("document.querySelector('table[aria-label={label:?}]').parentElement");
        let clipped = self.browser.evaluate(&format!("{frame}.scrollWidth - {frame}.clientWidth"))?;
        ensure!(clipped == 0, "{clipped} pixels of the table {label:?} are out of view");
        Ok(())
    }
}

/// The selector of an edge's label on the map. The ends are the ids of the traffic API.
pub fn edge(from: &str, to: &str) -> String {
    format!(".map-label[data-from='{from}'][data-to='{to}']")
}
