//! The web interface of `us`.

use super::US;
use anyhow::Result;
use netns::browser::Browser;
use netns::federation::Federation;

const UI: &str = "http://127.0.0.1:4646/ui";

pub fn the_web_interface_shows_the_regions(federation: &mut Federation) -> Result<()> {
    let cluster = &federation.regions[US].cluster;
    let browser = Browser::open(&cluster.lab, &cluster.servers[0].machine)?;
    browser.resize(1280, 720)?;
    browser.sign_in(UI, &cluster.servers[0].management_token()?)?;
    browser.visit(&format!("{UI}/regions"))?;
    for region in ["ap", "eu"] {
        let row = format!("^{region}\\s+reachable\\s+(reverse\\s+)?Invited\\s+{region}1\\s+[0-9.]+\\sms");
        browser.wait_until(&format!("/{row}/im.test(document.body.innerText)"))?;
    }
    browser.screenshot(&cluster.lab.dir().join("regions.png"))?;
    browser.has_only_refusals()
}
