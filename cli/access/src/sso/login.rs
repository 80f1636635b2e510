//! `meshctl login` and `meshctl logout`.

use super::callback::{self, Browser};
use super::show;
use crate::acl::print_token;
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use cli_base::client::saved_login::SavedLogin;
use cli_base::client::{Endpoint, env_var, is_forbidden};
use cli_base::input::{non_empty_secret, read_text_argument};
use cli_base::output::Reply;
use cli_base::program::Program;
use nomad_api::replies::AclToken;
use serde_json::{Value, json};

const JWT_VARIABLE: &str = "MESHCTL_LOGIN_TOKEN";

#[derive(Args)]
pub struct Options {
    /// The auth method [default: the default one, or the only one of its type]
    #[arg(long, value_name = "NAME")]
    method: Option<String>,
    /// For a method of the type JWT: the JWT, @FILE, or `-` for standard input [env: MESHCTL_LOGIN_TOKEN]
    #[arg(long, value_name = "JWT")]
    login_token: Option<String>,
    /// Where the browser returns to; http://ADDRESS/oidc/callback must be among the method's redirect URIs
    #[arg(long, value_name = "ADDRESS", default_value = callback::ADDRESS_DEFAULT)]
    oidc_callback_addr: String,
    /// Print the provider's address without opening a browser
    #[arg(long)]
    show_url: bool,
    /// Print the token's secret instead of saving it; the default under the name `nomad`
    #[arg(long)]
    no_save: bool,
    /// Print JSON, with the token's secret
    #[arg(long)]
    json: bool,
}

pub fn log_in(endpoint: &Endpoint, options: &Options) -> Result<()> {
    let given = options.login_token.as_deref().map(|jwt| non_empty_secret(&read_text_argument(jwt)?, "-login-token"));
    let jwt = given.transpose()?.or_else(|| env_var(JWT_VARIABLE));
    let methods: Vec<Value> = endpoint.without_token("GET", "/v1/acl/auth-methods", ())?;
    let method = choose(&methods, options.method.as_deref(), if jwt.is_some() { "JWT" } else { "OIDC" })?;
    let post = |path: &str, mut request: Value| {
        request["AuthMethodName"] = method["Name"].clone();
        endpoint.without_token::<Value>("POST", path, request.to_string())
    };
    let mut token = if method["Type"] == "OIDC" {
        ensure!(options.login_token.is_none(), "this auth method has the type OIDC; omit -login-token");
        let browser = Browser { callback_address: &options.oidc_callback_addr, should_open: !options.show_url };
        browser.sign_in(
            |request| post("/v1/acl/oidc/auth-url", request),
            |request| post("/v1/acl/oidc/complete-auth", request),
        )?
    } else {
        let jwt =
            jwt.with_context(|| format!("this auth method needs a JWT; pass -login-token, or set {JWT_VARIABLE}"))?;
        post("/v1/acl/login", json!({ "LoginToken": jwt.trim() }))?
    };
    if !options.no_save && Program::current() != Program::Nomad {
        save(endpoint, &token)?;
        // The output of a CI job is often public.
        if !options.json {
            token["SecretID"] = json!("");
        }
    }
    if !options.json {
        println!("Successfully logged in via {} and {}\n", show(&method["Type"]), show(&method["Name"]));
    }
    print_token(&serde_json::from_value::<Reply<AclToken>>(token)?, options.json)
}

fn choose<'a>(methods: &'a [Value], name: Option<&str>, kind: &str) -> Result<&'a Value> {
    ensure!(!methods.is_empty(), "the cluster has no auth method; `meshctl acl auth-method create` adds one");
    let of_kind: Vec<&Value> = methods.iter().filter(|method| method["Type"] == kind).collect();
    let default = methods.iter().find(|method| method["Default"] == true);
    let found = match (name, of_kind.as_slice()) {
        (Some(name), _) => methods.iter().find(|method| method["Name"] == name),
        (None, [only]) => Some(*only),
        (None, _) => default,
    };
    let names = || methods.iter().map(|method| show(&method["Name"])).collect::<Vec<_>>().join(", ");
    found.with_context(|| format!("choose an auth method with -method: {}", names()))
}

fn save(endpoint: &Endpoint, token: &Value) -> Result<()> {
    let login = SavedLogin {
        address: endpoint.url(),
        region: endpoint.region(),
        secret: token["SecretID"].as_str().context("the response has no token")?.to_owned(),
        expiration_time: token["ExpirationTime"].as_str().map(str::to_owned),
    };
    eprintln!("Saved the token for {} in {}", login.address, login.save()?.display());
    if endpoint.has_explicit_token() {
        eprintln!(
            "warning: a token in the environment wins over it; unset MESHCTL_TOKEN, NOMAD_TOKEN and CONSUL_HTTP_TOKEN"
        );
    }
    Ok(())
}

/// Deletes the saved login's token, or else the one that a flag or a variable has.
pub fn log_out(endpoint: &Endpoint) -> Result<()> {
    let delete = |endpoint: &Endpoint| endpoint.send("POST", "/v1/acl/logout", &[], ()).map(drop);
    match SavedLogin::load(&endpoint.url()) {
        Some(login) => {
            let deleted = delete(&endpoint.for_login(&login));
            login.remove()?;
            // A token that is refused has expired or was deleted.
            let deleted = deleted.or_else(|error| if is_forbidden(&error) { Ok(()) } else { Err(error) });
            deleted.context("removed the saved token, but failed to delete it; it is valid until it expires")?;
        }
        None if endpoint.has_explicit_token() => delete(endpoint)?,
        None => bail!("not logged in at {}; set another address with -address", endpoint.url()),
    }
    println!("Logged out of {}", endpoint.url());
    Ok(())
}
