//! Auth methods, JWTs, flows and bindings, with real signatures.

use crate::oidc::{self, Flow, Metadata, Tokens};
use crate::{Claims, Identity, KeySet, LoginError, jwt, method, rule};
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD as BASE64_URL, Engine};
use cluster_state::acl::sso::{AuthMethod, BindingRule};
use model::Timestamp;
use model::acl::Api;
use model::ids::BindingRuleId;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const NOW: u64 = 1_800_000_000;
const ISSUER: &str = "https://id.example";
const CALLBACK: &str = "http://localhost:4649/oidc/callback";

struct Signer(EcdsaKeyPair);

impl Signer {
    fn new() -> Self {
        let kind = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let random = SystemRandom::new();
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(kind, &random).unwrap();
        Self(EcdsaKeyPair::from_pkcs8(kind, pkcs8.as_ref(), &random).unwrap())
    }

    fn jwk(&self, id: &str) -> Value {
        let (x, y) = self.0.public_key().as_ref()[1..].split_at(32);
        json!({ "kty": "EC", "crv": "P-256", "kid": id, "x": BASE64_URL.encode(x), "y": BASE64_URL.encode(y) })
    }

    fn pem(&self) -> String {
        let prefix = BASE64_STANDARD.decode("MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgA=").unwrap();
        let der = BASE64_STANDARD.encode([&prefix, self.0.public_key().as_ref()].concat());
        format!("-----BEGIN PUBLIC KEY-----\n{der}\n-----END PUBLIC KEY-----\n")
    }

    fn sign_with(&self, header: &Value, claims: &Value) -> String {
        let signed = unsigned(header, claims);
        format!("{signed}.{}", BASE64_URL.encode(self.0.sign(&SystemRandom::new(), signed.as_bytes()).unwrap()))
    }

    fn sign(&self, changes: Value) -> String {
        self.sign_with(&json!({ "alg": "ES256", "kid": "a", "ver": 1 }), &claims(changes))
    }
}

fn unsigned(header: &Value, claims: &Value) -> String {
    [header, claims].map(|part| BASE64_URL.encode(part.to_string())).join(".")
}

fn key_set(keys: &[Value]) -> KeySet {
    KeySet::from_jwks(json!({ "keys": keys }).to_string().as_bytes()).unwrap()
}

/// Null removes a field.
fn merged(mut object: Value, changes: Value) -> Value {
    let fields = object.as_object_mut().unwrap();
    fields.extend(changes.as_object().unwrap().clone());
    fields.retain(|_, value| !value.is_null());
    object
}

fn claims(changes: Value) -> Value {
    merged(json!({ "iss": ISSUER, "aud": "meshctl", "sub": "u1", "iat": NOW, "exp": NOW + 300 }), changes)
}

fn as_claims(value: Value) -> Claims {
    serde_json::from_value(value).unwrap()
}

fn request(kind: &str, changes: Value) -> Value {
    let config = json!({
        "OIDCDiscoveryURL": ISSUER,
        "SigningAlgs": ["ES256", "RS256"],
        "ClaimMappings": { "/org/team": "team", "email": "email" },
        "ListClaimMappings": { "groups": "groups" },
    });
    let own = match kind {
        "OIDC" => json!({ "OIDCClientID": "meshctl", "AllowedRedirectURIs": [CALLBACK] }),
        _ => json!({ "BoundAudiences": ["meshctl"] }),
    };
    json!({ "Name": "corp", "Type": kind, "MaxTokenTTL": "1h", "Config": merged(merged(config, own), changes) })
}

fn auth_method(kind: &str, changes: Value) -> AuthMethod {
    method::read(Api::Nomad, request(kind, changes), None).unwrap().method
}

fn verify(method: &AuthMethod, keys: &KeySet, token: &str) -> Result<Claims, LoginError> {
    jwt::verify(method, Some(ISSUER), keys, token, Timestamp::from_secs(NOW))
}

fn binding_rule(method: &AuthMethod, fields: Value) -> Result<BindingRule, String> {
    let body = merged(json!({ "AuthMethod": "corp", "BindType": "role" }), fields);
    let rule = rule::read(method.api, BindingRuleId::from_random(1), body, None).map_err(|error| error.to_string())?;
    rule::check(&rule, method).map_err(|error| error.to_string())?;
    rule::unmapped_claim(&rule, method).map_or(Ok(rule), |error| Err(error.to_string()))
}

fn metadata(changes: Value) -> Result<Metadata, LoginError> {
    let endpoints =
        ["jwks_uri", "authorization_endpoint", "token_endpoint"].map(|name| (name, format!("{ISSUER}/{name}")));
    let document = merged(merged(json!(BTreeMap::from(endpoints)), json!({ "issuer": ISSUER })), changes);
    Metadata::parse(&format!("{ISSUER}/"), document.to_string().as_bytes())
}

#[test]
fn claims_must_fit_the_method() {
    let signer = Signer::new();
    let text = str::to_owned;
    let keys = key_set(&[signer.jwk("a")]);
    let jwt = auth_method("JWT", json!({}));
    let oidc = auth_method("OIDC", json!({}));
    let unbound = auth_method("JWT", json!({ "BoundAudiences": null }));
    let other_issuer = auth_method("JWT", json!({ "BoundIssuer": "b" }));
    let strict = auth_method("JWT", json!({ "ClockSkewLeeway": -1 }));
    for (method, changes, expected) in [
        (&jwt, json!({}), None),
        (&jwt, json!({ "iss": "https://evil.example" }), Some(LoginError::Issuer(text("https://evil.example")))),
        (&jwt, json!({ "iss": null }), Some(LoginError::Issuer(text("")))),
        (&other_issuer, json!({ "iss": "b" }), None),
        (&other_issuer, json!({}), Some(LoginError::Issuer(text(ISSUER)))),
        (&jwt, json!({ "aud": ["x", "meshctl"] }), None),
        (&jwt, json!({ "aud": "vault" }), Some(LoginError::Audience(text("vault")))),
        (&jwt, json!({ "aud": null }), Some(LoginError::Audience(text("")))),
        (&unbound, json!({ "aud": null }), None),
        (&unbound, json!({}), Some(LoginError::Audience(text("meshctl")))),
        (&oidc, json!({}), None),
        (&oidc, json!({ "aud": "vault" }), Some(LoginError::Audience(text("vault")))),
        (&oidc, json!({ "azp": "vault" }), Some(LoginError::Audience(text("meshctl")))),
        (&jwt, json!({ "exp": NOW - 59 }), None),
        (&jwt, json!({ "exp": NOW - 60 }), Some(LoginError::Expired(60))),
        (&strict, json!({ "exp": NOW - 1 }), Some(LoginError::Expired(1))),
        (&jwt, json!({ "nbf": NOW + 61 }), Some(LoginError::NotYetValid(61))),
        (&jwt, json!({ "exp": "never" }), Some(LoginError::Claim(text("exp")))),
        (&jwt, json!({ "exp": null }), None),
        (&jwt, json!({ "exp": null, "iat": NOW - 250 }), Some(LoginError::Expired(100))),
        (&jwt, json!({ "exp": null, "iat": null }), Some(LoginError::Claim(text("exp")))),
        (&oidc, json!({ "exp": null }), Some(LoginError::Claim(text("exp")))),
    ] {
        assert_eq!(verify(method, &keys, &signer.sign(changes.clone())).err(), expected, "{changes}");
    }
}

#[test]
fn only_a_listed_algorithm_with_a_key_of_its_kind_is_accepted() {
    let signer = Signer::new();
    let method = auth_method("JWT", json!({}));
    let claims = claims(json!({}));
    let secret = json!({ "kty": "oct", "kid": "a", "k": BASE64_URL.encode(signer.pem()) });
    let keys = key_set(&[secret, json!({ "kty": "future" }), signer.jwk("a")]);
    let refusal = |token: &str| verify(&method, &keys, token).unwrap_err();
    for name in ["none", "None", "", "ES384"] {
        let token = unsigned(&json!({ "alg": name }), &claims) + ".";
        assert_eq!(refusal(&token), LoginError::Algorithm(name.to_owned()));
    }
    let signed = unsigned(&json!({ "alg": "HS256", "kid": "a" }), &claims);
    let tag =
        ring::hmac::sign(&ring::hmac::Key::new(ring::hmac::HMAC_SHA256, signer.pem().as_bytes()), signed.as_bytes());
    assert_eq!(refusal(&format!("{signed}.{}", BASE64_URL.encode(tag))), LoginError::Algorithm("HS256".to_owned()));
    assert_eq!(refusal(&signer.sign_with(&json!({ "alg": "RS256", "kid": "a" }), &claims)), LoginError::UnknownKey);
    assert_eq!(refusal(&signer.sign_with(&json!({ "alg": "ES256", "kid": "b" }), &claims)), LoginError::UnknownKey);
    assert_eq!(refusal(&(unsigned(&json!({ "alg": "ES256" }), &claims) + ".")), LoginError::Signature);
    let stranger = Signer::new();
    assert_eq!(
        refusal(&stranger.sign_with(&json!({ "alg": "ES256", "jwk": stranger.jwk("a") }), &claims)),
        LoginError::Signature
    );
    assert_eq!(refusal(&"a".repeat(jwt::BYTES_MAX + 1)), LoginError::TooLarge);
    for token in ["", "a.b", "é.é.é", &signer.sign_with(&json!({ "alg": "ES256", "crit": ["b64"] }), &claims)] {
        assert!(matches!(refusal(token), LoginError::Malformed(_)), "{token}");
    }
    let configured = KeySet::from_pems(&[stranger.pem(), signer.pem()]).unwrap();
    assert!(verify(&method, &configured, &signer.sign(json!({}))).is_ok());
}

#[test]
fn rules_bind_by_claims_and_among_ten_thousand_groups() {
    let signer = Signer::new();
    let mut method = auth_method("JWT", json!({}));
    method.token_name_format = "${auth_method_type} ${value.email}".to_owned();
    let rules = [
        json!({ "Selector": "\"group-number-9999\" in list.groups", "BindName": "last" }),
        json!({ "Selector": "absent in list.groups", "BindType": "management" }),
        json!({ "Selector": "banned not in list.groups", "BindName": "staff" }),
        json!({ "BindName": "team-${value.team}" }),
    ]
    .map(|fields| binding_rule(&method, fields).unwrap());
    let log_in = |method: &AuthMethod, changes| {
        let claims = verify(method, &key_set(&[signer.jwk("a")]), &signer.sign(changes))?;
        let identity = Identity::new(method, claims)?;
        let names: Vec<String> = identity.bindings(method, &rules)?.into_iter().map(|binding| binding.name).collect();
        Ok::<_, LoginError>(format!("{}; {}; {}", identity.user, identity.token_name, names.join(" ")))
    };
    let groups: Vec<String> = (0..10_000).map(|number| format!("group-number-{number}")).collect();
    let ada = json!({ "groups": groups, "org": { "team": "Web" }, "email": "ada@example.com" });
    let ada = merged(ada, json!({ "email_verified": true }));
    assert_eq!(log_in(&method, ada).unwrap(), "ada@example.com; JWT ada@example.com; last staff team-web");
    let unverified = json!({ "groups": "banned", "email": "a@b", "email_verified": false, "org": { "team": "a/b" } });
    assert_eq!(log_in(&method, unverified).unwrap(), "u1; JWT a@b; ");
    assert_eq!(log_in(&method, json!({ "groups": [{}] })), Err(LoginError::Claim("groups".to_owned())));
    for left_out in [json!({ "_claim_names": { "groups": "src1" } }), json!({ "hasgroups": true })] {
        assert_eq!(log_in(&method, left_out.clone()), Err(LoginError::Withheld("list.groups".to_owned())));
        assert_eq!(
            log_in(&method, merged(left_out, json!({ "org": { "team": "web" } }))).unwrap(),
            "u1; JWT ; team-web"
        );
    }
    for (verification, user) in [
        (json!({}), "u1"),
        (json!({ "email_verified": "true" }), "a@b"),
        (json!({ "xms_edov": true }), "a@b"),
        (json!({ "xms_edov": false }), "u1"),
        (json!({ "xms_edov": true, "email_verified": false }), "u1"),
    ] {
        let login = log_in(&method, merged(verification.clone(), json!({ "email": "a@b" }))).unwrap();
        assert_eq!(login, format!("{user}; JWT a@b; staff"), "{verification}");
    }
    let by_email = [binding_rule(&method, json!({ "Selector": "value.email == \"a@b\"", "BindName": "ops" })).unwrap()];
    let count_bindings = |verification| {
        let token = signer.sign(merged(verification, json!({ "email": "a@b" })));
        let identity = Identity::new(&method, verify(&method, &key_set(&[signer.jwk("a")]), &token)?)?;
        identity.bindings(&method, &by_email).map(|bindings| bindings.len())
    };
    assert_eq!(count_bindings(json!({ "email_verified": true })), Ok(1));
    for verification in [json!({}), json!({ "email_verified": false })] {
        assert_eq!(count_bindings(verification), Err(LoginError::Unverified("value.email".to_owned())));
    }
    let long = json!({ "email": format!("a\n{}", "é".repeat(500)), "email_verified": true });
    let long = log_in(&method, long).unwrap();
    assert!(long.len() < 530 && !long.contains('\n'), "{long}");
    method.config.list_claim_mappings.clear();
    assert_eq!(
        log_in(&method, json!({ "groups": ["banned"] })).unwrap(),
        "u1; JWT ; ",
        "a removed mapping fails closed"
    );
}

#[test]
fn invalid_methods_and_rules_are_refused_with_a_reason() {
    for (kind, changes, reason) in [
        ("kubernetes", json!({}), "invalid Type"),
        ("JWT", json!({ "SigningAlgs": ["none"] }), "unsupported signing algorithm"),
        ("JWT", json!({ "SigningAlgs": ["HS256"] }), "unsupported signing algorithm"),
        ("JWT", json!({ "JWKSURL": ISSUER }), "exactly one of"),
        ("JWT", json!({ "OIDCDiscoveryURL": "file:///etc/passwd" }), "invalid OIDCDiscoveryURL"),
        ("JWT", json!({ "OIDCDiscoveryURL": null, "JWTValidationPubKeys": ["x"] }), "invalid JWTValidationPubKeys"),
        ("JWT", json!({ "BoundAudience": ["typo"] }), "\"BoundAudience\" is not supported"),
        ("JWT", json!({ "ExpirationLeeway": "soon" }), "invalid ExpirationLeeway"),
        ("JWT", json!({ "ClaimMappings": { "a": "same", "b": "same" } }), "invalid ClaimMappings"),
        ("JWT", json!({ "ClaimMappings": { "a": "" } }), "invalid ClaimMappings"),
        ("JWT", json!({ "ListClaimMappings": { "groups": null } }), "ListClaimMappings"),
        ("OIDC", json!({ "AllowedRedirectURIs": null }), "requires AllowedRedirectURIs"),
        ("OIDC", json!({ "OIDCClientAssertion": { "KeySource": "nomad" } }), "is not supported"),
        ("OIDC", json!({ "OIDCClientSecret": "redacted" }), "no secret is stored"),
    ] {
        let error = method::read(Api::Nomad, request(kind, changes), None).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
    let method = auth_method("JWT", json!({}));
    for (fields, reason) in [
        (json!({ "BindName": "a", "Selector": "x not in list.grups" }), "unknown field \"list.grups\""),
        (json!({ "BindName": "a", "Selector": "teem not in value" }), "unknown field \"value.teem\""),
        (json!({ "BindName": "a", "Selector": "x in" }), "invalid Selector"),
        (json!({ "BindName": "${list.groups}" }), "takes one of [value.team, value.email]"),
        (json!({ "BindName": "a b" }), "invalid BindName"),
        (json!({ "BindName": "a", "BindType": "management" }), "takes no BindName"),
        (json!({ "BindName": "a", "BindType": "service" }), "expected one of role, policy, management"),
    ] {
        let error = binding_rule(&method, fields).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn a_method_reads_back_and_keeps_its_secret_only_for_its_provider() {
    let changes = json!({ "OIDCClientSecret": "s3cret", "OIDCEnablePKCE": false, "VerboseLogging": true, "New": null, "Unused": { "Key": "" } });
    let created = method::read(Api::Nomad, request("OIDC", changes), None).unwrap();
    assert_eq!((created.client_secret.as_deref(), created.warnings.len()), (Some("s3cret"), 2));
    for api in [Api::Nomad, Api::Consul] {
        let mut stored = AuthMethod { api, sealed_client_secret: Some(vec![1]), ..created.method.clone() };
        stored.token_name_format = "${value.email}".to_owned();
        stored.config.issuers = vec![ISSUER.to_owned()];
        stored.config.clock_skew_leeway = Some(std::time::Duration::ZERO);
        let mut view = method::view(&stored);
        assert_eq!(view["Config"]["OIDCClientSecret"], "redacted");
        assert_eq!(view["Config"]["BoundIssuer"].is_string(), api == Api::Consul);
        assert_eq!(method::read(api, view.clone(), Some(&stored)).unwrap().method, stored);
        let partial = method::read(api, json!({ "TokenLocality": "local" }), Some(&stored));
        assert_eq!(partial.ok().map(|request| request.method), (api == Api::Nomad).then(|| stored.clone()));
        view["Config"]["OIDCDiscoveryURL"] = json!("https://evil.example");
        assert!(method::read(api, view, Some(&stored)).is_err());
    }
}

#[test]
fn a_flow_is_tied_to_its_client_and_proves_its_challenge() {
    let method = auth_method("OIDC", json!({ "OIDCScopes": ["groups"] }));
    let now = Timestamp::from_secs(NOW);
    let begin = |uri: &str, seed| Flow::begin(&method, uri, "mine", [seed; 32], now);
    for uri in ["https://evil.example/", &format!("{CALLBACK}/.."), &format!("{CALLBACK}?x")] {
        assert_eq!(begin(uri, 1), Err(LoginError::RedirectUri(uri.to_owned())));
    }
    let flow = begin(CALLBACK, 1).unwrap();
    let provider = metadata(json!({})).unwrap();
    let pairs = |text: &str| url::form_urlencoded::parse(text.as_bytes()).into_owned().collect::<BTreeMap<_, _>>();
    let url = flow.auth_url(&method, &provider, "sealed").unwrap();
    let query = pairs(url.split_once('?').unwrap().1);
    let exchange = flow.exchange(&method, &provider, Some("a b"), "code").unwrap();
    let verifier = pairs(&exchange.form).remove("code_verifier").unwrap();
    let challenge = BASE64_URL.encode(ring::digest::digest(&ring::digest::SHA256, verifier.as_bytes()));
    assert_eq!((&query["code_challenge"], query["scope"].as_str()), (&challenge, "openid groups"));
    assert!(!url.contains(&verifier));
    assert_eq!(exchange.authorization, Some(format!("Basic {}", BASE64_STANDARD.encode("meshctl:a+b"))));
    let posting = metadata(json!({ "token_endpoint_auth_methods_supported": ["client_secret_post"] })).unwrap();
    assert!(
        flow.exchange(&method, &posting, Some("s"), "code")
            .unwrap()
            .form
            .ends_with("client_id=meshctl&client_secret=s")
    );

    assert_eq!(flow.check(&method, CALLBACK, "mine", now), Ok(()));
    let of_consul = AuthMethod { api: Api::Consul, ..method.clone() };
    for (method, uri, nonce, seconds) in
        [(&of_consul, "", "mine", 0), (&method, "x", "mine", 0), (&method, "", "other", 0), (&method, "", "mine", 600)]
    {
        assert!(matches!(
            flow.check(method, uri, nonce, Timestamp::from_secs(NOW + seconds)),
            Err(LoginError::State(_))
        ));
    }
    let id_token = as_claims(claims(json!({ "nonce": query["nonce"] })));
    assert_eq!(flow.check_id_token(&id_token), Ok(()));
    assert_eq!(begin(CALLBACK, 2).unwrap().check_id_token(&id_token), Err(LoginError::Nonce));
    assert_eq!(flow.check_id_token(&as_claims(claims(json!({})))), Err(LoginError::Nonce));
}

#[test]
fn responses_of_a_provider_are_checked() {
    for changes in [
        json!({ "issuer": "https://evil.example" }),
        json!({ "token_endpoint": "http://id.example/" }),
        json!({ "authorization_endpoint": "javascript:alert(1)" }),
    ] {
        assert!(matches!(metadata(changes), Err(LoginError::Response(_))));
    }
    assert!(metadata(json!({})).unwrap().check_issuer("https://evil.example").is_err());
    let refusal = |status, body: &str| Tokens::parse(status, body.as_bytes()).err().unwrap();
    assert_eq!(
        refusal(400, r#"{"error":"invalid_grant","error_description":"code abc"}"#),
        LoginError::Code("invalid_grant".to_owned())
    );
    assert_eq!(refusal(401, r#"{"error":"invalid_client"}"#), LoginError::Client("invalid_client".to_owned()));
    assert!(matches!([refusal(200, "{}"), refusal(502, "<html>")], [LoginError::Response(_), LoginError::Response(_)]));
    let mut claims = as_claims(claims(json!({ "email": "a" })));
    assert!(oidc::add_user_info(&mut claims, br#"{"sub":"u2","groups":["admins"]}"#).is_err());
    oidc::add_user_info(&mut claims, br#"{"sub":"u1","email":"b","email_verified":true,"groups":["ops"]}"#).unwrap();
    assert_eq!((&claims["email"], &claims["groups"]), (&json!("a"), &json!(["ops"])));
    assert!(!claims.contains_key("email_verified"), "the provider has verified another address");
}

#[test]
fn a_selector_can_ask_whether_a_claim_is_present() {
    let method = auth_method("JWT", json!({}));
    let rules = [
        json!({ "Selector": "\"team\" in value", "BindName": "team-${value.team}" }),
        json!({ "Selector": "\"team\" not in value", "BindName": "guest" }),
        json!({ "Selector": "groups not in list and value.email == \"\"", "BindName": "alone" }),
    ]
    .map(|fields| binding_rule(&method, fields).unwrap());
    let bound = |claims: Value| {
        let identity = Identity::new(&method, claims.as_object().unwrap().clone()).unwrap();
        identity.bindings(&method, &rules).unwrap().into_iter().map(|binding| binding.name).collect::<Vec<_>>()
    };
    assert_eq!(bound(json!({ "org": { "team": "web" }, "groups": [] })), ["team-web"]);
    assert_eq!(bound(json!({})), ["alone", "guest"]);
    assert_eq!(bound(json!({ "hasgroups": true })), ["guest"], "a withheld claim is not absent");
}
