//! Single sign-on against a real provider: a person in a browser and at the command line, and a CI job.

use anyhow::{Context, Result, ensure};
use netns::browser::Browser;
use netns::{Cluster, ClusterOptions, artifacts, wait_for};
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);
const PROVIDER: &str = "http://127.0.0.1:9400";
const UI: &str = "http://127.0.0.1:4646/ui";

fn job(name: &str, namespace: &str) -> String {
    let task = "task \"t\" {\ndriver = \"exec\"\nconfig { command = \"/bin/true\" }\n}";
    format!("job \"{name}\" {{\nnamespace = \"{namespace}\"\ntype = \"batch\"\ngroup \"g\" {{\n{task}\n}}\n}}\n")
}

struct Site(Cluster);

impl Site {
    fn file(&self, name: &str, text: &str) -> Result<String> {
        let path = self.0.lab.dir().join(name);
        std::fs::write(&path, text)?;
        Ok(path.display().to_string())
    }

    /// `meshctl` for a user with a directory of their own.
    fn command_of(&self, user: &str) -> [String; 3] {
        ["env".to_owned(), format!("XDG_STATE_HOME={}/{user}", self.0.lab.dir().display()), artifacts::binary()]
    }

    fn run_as(&self, user: &str, words: &[&str]) -> Result<String> {
        self.0.servers[0].machine.run(&[&self.command_of(user).each_ref().map(String::as_str), words].concat())
    }

    fn add_method(&self, flags: &str, config: &Value, selector: &str) -> Result<()> {
        let words: Vec<&str> = flags.split(' ').collect();
        let config = config.to_string();
        self.0.meshctl(
            &[&["acl", "auth-method", "create", "-max-token-ttl=1h", "-config", &config], &words[..]].concat(),
        )?;
        let rule = ["-auth-method", words[1], "-selector", selector, "-bind-type=role", "-bind-name=web-deployer"];
        self.0.meshctl(&[&["acl", "binding-rule", "create"], &rule[..]].concat()).map(drop)
    }

    fn set_up(&self) -> Result<()> {
        for namespace in ["web", "billing"] {
            self.0.meshctl(&["namespace", "apply", namespace])?;
        }
        self.0.meshctl(&[
            "acl",
            "policy",
            "apply",
            "web",
            &self.file("web.hcl", "namespace \"web\" { policy = \"write\" }")?,
        ])?;
        self.0.meshctl(&["acl", "role", "create", "-name", "web-deployer", "-policy", "web"])?;
        let people = json!({
            "OIDCDiscoveryURL": PROVIDER, "OIDCClientID": "meshctl", "OIDCClientSecret": "s3cret",
            "OIDCScopes": ["email", "groups"], "ListClaimMappings": { "groups": "groups" },
            "AllowedRedirectURIs": [format!("{UI}/settings/tokens"), "http://localhost:4649/oidc/callback"],
        });
        self.add_method("-name corp -type OIDC -display-name Acme -default", &people, "\"web-team\" in list.groups")?;
        let ci = json!({
            "OIDCDiscoveryURL": PROVIDER, "BoundAudiences": ["meshctl"], "ClaimMappings": { "repository": "repository" },
        });
        self.add_method("-name ci -type JWT", &ci, "value.repository == \"acme/web\"")
    }

    fn use_the_browser(&self, browser: &Browser) -> Result<()> {
        browser.visit(&format!("{UI}/sign-in"))?;
        browser.see("Sign in with Acme")?;
        browser.screenshot(&self.0.lab.dir().join("sign-in.png"))?;
        browser.click("Sign in with Acme")?;
        browser.click("Continue as Ada")?;
        browser.see("Sign out")?;
        let plan = |namespace: &str| {
            browser.visit(&format!("{UI}/jobs/run?namespace={namespace}"))?;
            browser.enter("textarea", &job("from-browser", namespace))?;
            browser.click("Plan")
        };
        plan("billing")?;
        browser.see("Permission denied")?;
        plan("web")?;
        browser.click("Run")?;
        browser.wait_until("location.pathname.includes('/jobs/from-browser')")?;
        browser.click("Sign out")?;
        browser.wait_until("location.pathname === '/ui/' && !document.body.innerText.includes('Sign out')")?;
        browser.visit(&format!("{UI}/settings/tokens?state=forged&code=forged"))?;
        browser.see("This tab has not begun a sign-in")?;
        browser.has_only_refusals()
    }

    /// The browser still has its session at the provider.
    fn log_in_as_ada(&self, browser: &Browser) -> Result<()> {
        let command = self.command_of("ada");
        let words = [&command.each_ref().map(String::as_str)[..], &["login", "-show-url"]].concat();
        let mut login = self.0.lab.spawn(&self.0.servers[0].machine, "login", &words)?;
        let printed = wait_for("the URL", TIMEOUT, || Ok(Some(login.log()).filter(|log| log.contains("=S256\n"))))?;
        browser.visit(printed.split_whitespace().find(|word| word.starts_with(PROVIDER)).context("no URL")?)?;
        browser.see("Signed in.")?;
        let status = wait_for("the login", TIMEOUT, || login.ended())?;
        let printed = login.log();
        ensure!(status.success() && printed.contains("web-deployer") && !printed.contains("Secret ID"), "{printed}");
        Ok(())
    }

    fn log_in_as_ci(&self) -> Result<()> {
        let request = format!(
            "curl -sS -u pipeline:ci -d grant_type=client_credentials -d resource=urn:meshctl {PROVIDER}/token"
        );
        let tokens: Value = serde_json::from_str(&self.0.servers[0].machine.sh(&request)?)?;
        let jwt = tokens["access_token"].as_str().with_context(|| format!("no JWT in {tokens}"))?;
        let unsigned = format!("eyJhbGciOiJub25lIn0.{}.", jwt.split('.').nth(1).unwrap_or_default());
        ensure!(self.run_as("ci", &["login", "-login-token", &unsigned]).is_err(), "`alg: none` was accepted");
        self.run_as("ci", &["login", "-method", "ci", "-login-token", &format!("@{}", self.file("jwt", jwt)?)])
            .map(drop)
    }

    fn run_jobs_and_log_out(&self, user: &str) -> Result<()> {
        let run = |namespace| {
            self.run_as(
                user,
                &["job", "run", "-detach", &self.file("job.hcl", &job(&format!("from-{user}"), namespace))?],
            )
        };
        run("web")?;
        let refusal = run("billing").err().context("ran a job in another namespace")?;
        ensure!(refusal.to_string().contains("Permission denied"), "{refusal}");
        self.run_as(user, &["logout"]).map(drop)
    }

    fn search_the_audit_page(&self, browser: &Browser) -> Result<()> {
        browser.sign_in(UI, &self.0.servers[0].management_token()?)?;
        browser.visit(&format!("{UI}/audit?namespace=*"))?;
        browser.see("from-browser")?;
        browser.screenshot(&self.0.lab.dir().join("audit.png"))?;
        browser.enter("main select[aria-label=Result]", "refused")?;
        browser.wait_until("!document.body.innerText.includes('complete-auth')")?;
        browser.see("namespace billing")?;
        browser.has_only_refusals()
    }

    fn check_the_audit_log(&self) -> Result<()> {
        let printed = self.0.meshctl(&["audit", "-json", "-limit", "500"])?;
        let log: Value = serde_json::from_str(&printed)?;
        let lines = log["Lines"].as_array().context("no lines")?;
        let fields = [
            "/identity/name",
            "/identity/auth_method",
            "/kind",
            "/result",
            "/namespace",
            "/route",
            "/object",
            "/reason",
        ];
        let summary =
            |line: &Value| fields.map(|field| line.pointer(field).and_then(Value::as_str).unwrap_or("-")).join(" ");
        let summaries: Vec<String> = lines.iter().map(summary).collect();
        for (parts, count) in [
            (["ada@example.com corp login ok", "complete-auth"], 2),
            (["ada@example.com corp login ok", "logout"], 2),
            (["ada@example.com corp write ok web", "from-browser"], 1),
            (["ada@example.com corp write ok web", "from-ada"], 1),
            (["ada@example.com corp", "refused billing"], 2),
            (["login refused", "algorithm \"none\""], 1),
            (["pipeline ci login ok", "/v1/acl/login"], 1),
            (["pipeline ci write ok web", "from-ci"], 1),
            (["pipeline ci", "refused billing"], 1),
        ] {
            let found = summaries.iter().filter(|line| parts.iter().all(|part| line.contains(part))).count();
            ensure!(found >= count, "{found} lines have {parts:?}:\n{}", summaries.join("\n"));
        }
        ensure!(!printed.contains("s3cret") && !printed.contains("eyJ"), "a secret is in {printed}");
        Ok(())
    }
}

#[test]
#[ignore = "needs lab, chromium, oidc-provider"]
fn people_and_ci_jobs_log_in_get_their_roles_and_are_audited() -> Result<()> {
    let packages = artifacts::oidc_provider().context("oidc-provider is missing; `cargo xtask setup` installs it")?;
    let mut site = Site(Cluster::create("sso", ClusterOptions { servers: 1, nodes: 1 })?);
    let machine = site.0.servers[0].machine.clone();
    let script = artifacts::repository_file("tests/netns/oidc/provider.js");
    let provider = site.0.lab.spawn(&machine, "provider", &["node", &script, &packages])?;
    site.0.start_servers()?;
    site.0.start_agents()?;
    wait_for("the provider", TIMEOUT, || Ok(machine.sh(&format!("curl -sf {PROVIDER}/jwks")).ok()))?;
    site.set_up()?;
    let browser = Browser::open(&site.0.lab, &machine)?;
    browser.resize(1280, 720)?;
    site.use_the_browser(&browser)?;
    site.search_the_audit_page(&browser)?;
    site.log_in_as_ada(&browser)?;
    site.log_in_as_ci()?;
    // Tokens work without the provider.
    drop((browser, provider));
    site.run_jobs_and_log_out("ada")?;
    site.run_jobs_and_log_out("ci")?;
    for name in ["from-browser", "from-ada", "from-ci"] {
        let allocs = || site.0.meshctl(&["job", "allocs", "-namespace=web", name]);
        wait_for(name, TIMEOUT, || Ok(allocs()?.contains("complete").then_some(())))?;
    }
    let tokens = site.0.meshctl(&["acl", "token", "list"])?;
    ensure!(!tokens.contains("OIDC-corp") && !tokens.contains("JWT-ci"), "a logout has left its token: {tokens}");
    site.check_the_audit_log()?;
    site.0.lab.passed();
    Ok(())
}
