//! Signs JWTs for logins, as an identity provider does.

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use serde_json::{Value, json};

pub struct Issuer(pki::Signer);

impl Issuer {
    pub fn new() -> Self {
        Self(pki::Signer::create().expect("a key").0)
    }

    /// The body that creates an auth method with this issuer's key, on either API.
    pub fn method(&self, name: &str) -> Value {
        // A SubjectPublicKeyInfo for RSA with 2048 bits, around the modulus.
        let prefix = BASE64_STANDARD.decode("MIIBIjANBgkqhkiG9w0BAQEFAAOCAQ8AMIIBCgKCAQEA").expect("base64");
        let der = BASE64_STANDARD.encode([prefix, self.0.modulus(), vec![2, 3, 1, 0, 1]].concat());
        let pem = format!("-----BEGIN PUBLIC KEY-----\n{der}\n-----END PUBLIC KEY-----\n");
        let config =
            json!({ "JWTValidationPubKeys": [pem], "BoundAudiences": ["meshctl"], "ClaimMappings": { "sub": "name" } });
        json!({ "Name": name, "Type": "jwt", "MaxTokenTTL": "1h", "Config": config })
    }

    pub fn jwks(&self) -> Value {
        let modulus = BASE64_URL_SAFE_NO_PAD.encode(self.0.modulus());
        json!({ "keys": [{ "kty": "RSA", "alg": "RS256", "use": "sig", "kid": self.0.id(), "n": modulus, "e": "AQAB" }] })
    }

    /// A JWT for the audience `meshctl` that is valid for an hour, unless `claims` say otherwise.
    pub fn sign(&self, claims: &Value) -> String {
        let now = server::clock::now().0 / 1_000_000_000;
        let mut all = json!({ "sub": "web", "aud": "meshctl", "iat": now, "exp": now + 3600 });
        claims.as_object().into_iter().flatten().for_each(|(name, value)| all[name] = value.clone());
        self.0.sign(&all.to_string()).expect("signed")
    }
}
