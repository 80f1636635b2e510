//! Auth methods in the JSON of both APIs: reading and validating a request, and showing a stored method.

use crate::error::{InvalidInput, excerpt, require};
use crate::fields::{Body, check_text, is_name, with_revision, without_zeros};
use crate::identity::{check_template, token_name_variables};
use crate::keys::{KeySet, parse_algorithm};
use cluster_state::acl::sso::{AuthConfig, AuthMethod, AuthMethodKind, Revision};
use model::acl::Api;
use nomad_api::go_duration;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use url::{Host, Url};

/// Shown in place of the client secret. An update that sends it back keeps the secret.
const REDACTED: &str = "redacted";
const TOKEN_NAME_FORMAT_DEFAULT: &str = "${auth_method_type}-${auth_method_name}";
const CONFIG_BYTES_MAX: usize = 64 << 10;
const LEEWAY_MAX: Duration = Duration::from_secs(24 * 3600);
const TOKEN_TTL_MAX: Duration = Duration::from_secs(366 * 24 * 3600);

/// A valid request to create or update an auth method.
#[derive(Debug)]
pub struct MethodRequest {
    pub method: AuthMethod,
    /// A new client secret, which the caller seals and puts into the method.
    pub client_secret: Option<String>,
    pub warnings: Vec<String>,
}

/// The name in a request's body, for finding the method that it updates.
pub fn name_in(body: &Value) -> Result<String, InvalidInput> {
    Body::new(body.clone())?.take("Name")
}

/// Reads a request. In Nomad's API an update keeps the fields that it leaves out, in Consul's only the name and the type.
pub fn read(api: Api, body: Value, existing: Option<&AuthMethod>) -> Result<MethodRequest, InvalidInput> {
    let mut body = Body::new(body)?;
    let kept = existing.filter(|_| api == Api::Nomad);
    let name = body.optional("Name")?.or_else(|| existing.map(|method| method.name.clone())).unwrap_or_default();
    let mut text = |field: &'static str, of: fn(&AuthMethod) -> &String| {
        let given: Option<String> = body.optional(field)?;
        let text = given.or_else(|| kept.map(|method| of(method).clone())).unwrap_or_default();
        check_text(field, &text).map(|()| text)
    };
    let display_name = text("DisplayName", |method| &method.display_name)?;
    let description = text("Description", |method| &method.description)?;
    let token_name_format = text("TokenNameFormat", |method| &method.token_name_format)?;
    let locality: Option<String> = body.optional("TokenLocality")?;
    let method = AuthMethod {
        api,
        name,
        kind: read_kind(body.optional("Type")?, existing)?,
        display_name,
        description,
        is_default: body.take("Default")?,
        is_explicitly_local: api == Api::Consul && locality.as_deref() == Some("local"),
        is_global: read_locality(locality, kept)?,
        token_ttl: body.duration("MaxTokenTTL")?.or(kept.map(|method| method.token_ttl)).unwrap_or_default(),
        token_name_format,
        config: kept.map(|method| method.config.clone()).unwrap_or_default(),
        sealed_client_secret: kept.and_then(|method| method.sealed_client_secret.clone()),
        revision: Revision::NONE,
    };
    let mut request = MethodRequest { method, client_secret: None, warnings: Vec::new() };
    if let Some(config) = body.optional("Config")? {
        request.read_config(config, existing)?;
    }
    body.finish()?;
    require(existing.is_none_or(|existing| existing.name == request.method.name), "Name differs from the path")?;
    check(&request.method)?;
    request.add_warnings();
    Ok(request)
}

fn read_kind(given: Option<String>, existing: Option<&AuthMethod>) -> Result<AuthMethodKind, InvalidInput> {
    match (given.map(|kind| kind.to_ascii_lowercase()).as_deref(), existing) {
        (Some("oidc"), _) => Ok(AuthMethodKind::Oidc),
        (Some("jwt"), _) => Ok(AuthMethodKind::Jwt),
        (None, Some(existing)) => Ok(existing.kind),
        (other, _) => Err(InvalidInput(format!(
            "invalid Type {:?}: expected OIDC, or JWT, which also accepts the service account tokens of Kubernetes",
            excerpt(other.unwrap_or_default())
        ))),
    }
}

fn read_locality(given: Option<String>, kept: Option<&AuthMethod>) -> Result<bool, InvalidInput> {
    match given.as_deref() {
        Some("global") => Ok(true),
        Some("local") => Ok(false),
        None => Ok(kept.is_some_and(|method| method.is_global)),
        Some(other) => {
            Err(InvalidInput(format!("invalid TokenLocality {:?}: expected local or global", excerpt(other))))
        }
    }
}

/// The names of the fields in which the two APIs differ: the CAs for discovery, the algorithms, and verbose logging.
fn field_names(api: Api) -> [&'static str; 3] {
    match api {
        Api::Nomad => ["DiscoveryCaPem", "SigningAlgs", "VerboseLogging"],
        Api::Consul => ["OIDCDiscoveryCACert", "JWTSupportedAlgs", "VerboseOIDCLogging"],
    }
}

impl MethodRequest {
    fn read_config(&mut self, value: Value, existing: Option<&AuthMethod>) -> Result<(), InvalidInput> {
        require(value.to_string().len() <= CONFIG_BYTES_MAX, "Config exceeds the limit of 64 KiB")?;
        if self.method.kind == AuthMethodKind::Oidc && value.get("OIDCEnablePKCE") == Some(&json!(false)) {
            self.warnings.push("OIDCEnablePKCE has no effect: PKCE is always used".to_owned());
        }
        let [discovery_cas, algorithms, verbose] = field_names(self.method.api);
        let mut body = Body::new(value)?;
        self.method.config = AuthConfig {
            discovery_url: body.take("OIDCDiscoveryURL")?,
            discovery_ca_pems: body.list(discovery_cas)?,
            jwks_url: body.take("JWKSURL")?,
            jwks_ca_pem: body.take("JWKSCACert")?,
            public_key_pems: body.list("JWTValidationPubKeys")?,
            client_id: body.take("OIDCClientID")?,
            scopes: body.list("OIDCScopes")?,
            redirect_uris: body.list("AllowedRedirectURIs")?,
            skips_user_info: body.take("OIDCDisableUserInfo")?,
            is_pkce_requested: body.take("OIDCEnablePKCE")?,
            audiences: body.list("BoundAudiences")?,
            issuers: body.list("BoundIssuer")?,
            algorithms: body.list(algorithms)?,
            expiration_leeway: body.duration("ExpirationLeeway")?,
            not_before_leeway: body.duration("NotBeforeLeeway")?,
            clock_skew_leeway: body.duration("ClockSkewLeeway")?,
            claim_mappings: body.take("ClaimMappings")?,
            list_claim_mappings: body.take("ListClaimMappings")?,
        };
        if body.take::<bool>(verbose)? {
            self.warnings.push(format!("{verbose} has no effect: claims are never logged"));
        }
        self.read_client_secret(body.optional("OIDCClientSecret")?, existing)?;
        body.finish()
    }

    /// A stored secret is kept only for the same provider. Otherwise an update could send it anywhere.
    fn read_client_secret(&mut self, given: Option<String>, existing: Option<&AuthMethod>) -> Result<(), InvalidInput> {
        if given.as_deref() != Some(REDACTED) {
            (self.client_secret, self.method.sealed_client_secret) = (given, None);
            return Ok(());
        }
        let same = existing.filter(|existing| existing.config.discovery_url == self.method.config.discovery_url);
        self.method.sealed_client_secret = same.and_then(|existing| existing.sealed_client_secret.clone());
        let text = "OIDCClientSecret is `redacted`, but no secret is stored for this OIDCDiscoveryURL; send the secret";
        require(self.method.sealed_client_secret.is_some(), text)
    }

    fn add_warnings(&mut self) {
        let AuthMethod { kind, config, token_ttl, .. } = &self.method;
        let is_jwt = *kind == AuthMethodKind::Jwt;
        let has_client = !config.client_id.is_empty() || self.client_secret.is_some();
        let has_flow = !config.redirect_uris.is_empty() || !config.scopes.is_empty();
        let has_unused_ca = config.discovery_url.is_empty() && !config.discovery_ca_pems.is_empty()
            || config.jwks_url.is_empty() && !config.jwks_ca_pem.is_empty();
        let warnings = [
            (
                is_jwt && (has_client || has_flow),
                "the client, scopes and redirect URIs have no effect for the type JWT",
            ),
            (
                is_jwt && config.audiences.is_empty(),
                "without BoundAudiences, every JWT that has an audience is refused",
            ),
            (has_unused_ca, "a CA certificate has no effect without its URL"),
            (token_ttl.is_zero(), "without MaxTokenTTL, tokens are valid until their logout"),
            (
                is_exposed(&config.discovery_url) || is_exposed(&config.jwks_url),
                "the provider's URL is not https, so whoever can change that traffic can log in as anybody",
            ),
        ];
        self.warnings.extend(warnings.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()));
    }
}

/// Whether requests to the URL cross the network without TLS.
fn is_exposed(url: &str) -> bool {
    Url::parse(url).is_ok_and(|url| {
        let is_loopback = match url.host() {
            Some(Host::Ipv4(address)) => address.is_loopback(),
            Some(Host::Ipv6(address)) => address.is_loopback(),
            Some(Host::Domain(name)) => name == "localhost",
            None => false,
        };
        url.scheme() == "http" && !is_loopback
    })
}

fn check(method: &AuthMethod) -> Result<(), InvalidInput> {
    let config = &method.config;
    require(is_name(&method.name), "invalid Name: expected 1 to 128 letters, digits, `-` or `_`")?;
    let is_ttl_set = !method.token_ttl.is_zero() || method.api == Api::Consul;
    require(
        is_ttl_set && method.token_ttl <= TOKEN_TTL_MAX,
        "invalid MaxTokenTTL: expected a duration of up to a year",
    )?;
    check_provider(method.kind, config)?;
    if let Some(name) = config.algorithms.iter().find(|name| parse_algorithm(name).is_none()) {
        return Err(InvalidInput(format!(
            "unsupported signing algorithm {:?}: expected RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384 or EdDSA",
            excerpt(name)
        )));
    }
    let leeways = [config.expiration_leeway, config.not_before_leeway, config.clock_skew_leeway];
    require(leeways.into_iter().flatten().all(|leeway| leeway <= LEEWAY_MAX), "a leeway must not exceed 24h")?;
    check_mappings("ClaimMappings", &config.claim_mappings)?;
    check_mappings("ListClaimMappings", &config.list_claim_mappings)?;
    check_template("TokenNameFormat", &method.token_name_format, &token_name_variables(config))
}

fn check_provider(kind: AuthMethodKind, config: &AuthConfig) -> Result<(), InvalidInput> {
    for (field, url) in [("OIDCDiscoveryURL", &config.discovery_url), ("JWKSURL", &config.jwks_url)] {
        let is_valid = url.is_empty() || crate::oidc::parse_http_url(url).is_some();
        require(is_valid, &format!("invalid {field}: expected an https:// URL without credentials"))?;
    }
    let text = "OIDCDiscoveryURL is the issuer's URL; remove /.well-known/openid-configuration from it";
    require(!config.discovery_url.contains("/.well-known/openid-configuration"), text)?;
    KeySet::from_pems(&config.public_key_pems)?;
    let sources = [!config.discovery_url.is_empty(), !config.jwks_url.is_empty(), !config.public_key_pems.is_empty()];
    if kind == AuthMethodKind::Jwt {
        let text = "the type JWT requires exactly one of OIDCDiscoveryURL, JWKSURL and JWTValidationPubKeys";
        return require(sources.into_iter().filter(|is_set| *is_set).count() == 1, text);
    }
    let text = "the type OIDC requires OIDCDiscoveryURL, and neither JWKSURL nor JWTValidationPubKeys";
    require(sources == [true, false, false], text)?;
    require(!config.client_id.is_empty(), "the type OIDC requires OIDCClientID")?;
    let are_valid = !config.redirect_uris.is_empty() && config.redirect_uris.iter().all(|uri| Url::parse(uri).is_ok());
    require(are_valid, "the type OIDC requires AllowedRedirectURIs, such as http://localhost:4649/oidc/callback")
}

fn check_mappings(field: &str, mappings: &BTreeMap<String, String>) -> Result<(), InvalidInput> {
    let names: BTreeSet<&String> = mappings.values().collect();
    let are_valid = names.len() == mappings.len() && names.iter().all(|name| is_name(name));
    require(are_valid, &format!("invalid {field}: map each claim to its own name of letters, digits, `-` or `_`"))
}

/// The type as the method's API spells it.
pub fn type_name(method: &AuthMethod) -> &'static str {
    match (method.api, method.kind) {
        (Api::Nomad, AuthMethodKind::Oidc) => "OIDC",
        (Api::Nomad, AuthMethodKind::Jwt) => "JWT",
        (Api::Consul, AuthMethodKind::Oidc) => "oidc",
        (Api::Consul, AuthMethodKind::Jwt) => "jwt",
    }
}

pub(crate) fn token_name_format(method: &AuthMethod) -> &str {
    if method.token_name_format.is_empty() { TOKEN_NAME_FORMAT_DEFAULT } else { &method.token_name_format }
}

/// A row of the list. On Nomad's API everybody may read it, in order to choose a method.
pub fn summary(method: &AuthMethod) -> Value {
    let mut view = without_zeros(json!({
        "Name": method.name,
        "Type": type_name(method),
        "DisplayName": method.display_name,
        "CreateIndex": method.revision.created_at_index.0,
        "ModifyIndex": method.revision.modified_at_index.0,
    }));
    if method.api == Api::Nomad || method.is_default {
        view["Default"] = json!(method.is_default);
    }
    if method.api == Api::Consul {
        add_details(&mut view, method);
    }
    view
}

/// The whole method, except for its secret.
pub fn view(method: &AuthMethod) -> Value {
    let mut view = summary(method);
    add_details(&mut view, method);
    if method.api == Api::Nomad || !method.token_name_format.is_empty() {
        view["TokenNameFormat"] = json!(token_name_format(method));
    }
    view["Config"] = config_view(method);
    with_revision(view, method.api, method.revision)
}

fn add_details(view: &mut Value, method: &AuthMethod) {
    if !method.description.is_empty() {
        view["Description"] = json!(method.description);
    }
    if !method.token_ttl.is_zero() {
        view["MaxTokenTTL"] = json!(go_duration(method.token_ttl));
    }
    if method.api == Api::Nomad || method.is_global || method.is_explicitly_local {
        view["TokenLocality"] = json!(if method.is_global { "global" } else { "local" });
    }
}

fn config_view(method: &AuthMethod) -> Value {
    let config = &method.config;
    let is_nomad = method.api == Api::Nomad;
    let leeway = |leeway: Option<Duration>| match leeway {
        None => String::new(),
        Some(Duration::ZERO) => "-1s".to_owned(),
        Some(leeway) => go_duration(leeway),
    };
    // Consul has single values where Nomad has lists.
    let list = |items: &[String]| match items {
        [one] if !is_nomad => json!(one),
        items => json!(items),
    };
    let mut view = json!({
        "OIDCDiscoveryURL": config.discovery_url,
        "JWKSURL": config.jwks_url,
        "JWKSCACert": config.jwks_ca_pem,
        "JWTValidationPubKeys": config.public_key_pems,
        "OIDCClientID": config.client_id,
        "OIDCClientSecret": if method.sealed_client_secret.is_some() { REDACTED } else { "" },
        "OIDCScopes": config.scopes,
        "OIDCDisableUserInfo": config.skips_user_info,
        "OIDCEnablePKCE": config.is_pkce_requested,
        "AllowedRedirectURIs": config.redirect_uris,
        "BoundAudiences": config.audiences,
        "BoundIssuer": list(&config.issuers),
        "ExpirationLeeway": leeway(config.expiration_leeway),
        "NotBeforeLeeway": leeway(config.not_before_leeway),
        "ClockSkewLeeway": leeway(config.clock_skew_leeway),
        "ClaimMappings": config.claim_mappings,
        "ListClaimMappings": config.list_claim_mappings,
    });
    let [discovery_cas, algorithms, _] = field_names(method.api);
    view[discovery_cas] = list(&config.discovery_ca_pems);
    view[algorithms] = json!(config.algorithms);
    if !is_nomad {
        return without_zeros(view);
    }
    // Nomad shows a list that is not set as null.
    let fields = view.as_object_mut().into_iter().flatten();
    fields.filter(|(_, value)| **value == json!([])).for_each(|(_, value)| *value = Value::Null);
    view
}
