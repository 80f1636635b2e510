//! Targets for the texts that users and identity providers send to a server.

use mesh_config::{ConfigEntries, Entry};
use model::Timestamp;
use model::acl::Api;
use serde_json::json;
use sso::{Claims, Identity, KeySet, jwt};

/// A file is accepted, or refused with a position in it.
pub fn hcl1_file(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    if let Err(error) = hcl1::parse(text) {
        assert!(text.is_char_boundary(error.position.offset), "{error:?}");
        assert!((1..=text.split('\n').count()).contains(&error.position.line), "{error:?}");
    }
}

/// What is valid as one of Consul's policies is valid for the servers' other readers of rules, too.
pub fn acl_policy(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    let is_valid = acl::parse_policy(text).is_ok();
    assert_eq!(acl::parse_consul_rules(text).is_ok(), is_valid);
    assert!(acl::parse_consul_policy(text).is_err() || is_valid);
}

/// Every node reads the stored form of an entry that a server has accepted, so that must work, and change nothing.
pub fn config_entry(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    let Ok(entry) = Entry::parse(text, None) else { return };
    let stored = Entry::from_stored(entry.stored()).expect("what was stored is read");
    assert_eq!((stored.key(), stored.to_value()), (entry.key(), entry.to_value()));
    let (entries, errors) = ConfigEntries::from_stored([entry.stored()]);
    assert!(errors.is_empty(), "{errors:?}");
    for service in entry.related_services() {
        entries.protocol(&service);
    }
}

/// Takes the bytes as a token, which no key has signed, and as the claims of a signed one.
pub fn jwt_claims(bytes: &[u8]) {
    let config = json!({
        "JWKSURL": "https://id.example/keys",
        "BoundAudiences": ["meshctl"],
        "ClaimMappings": { "/org/team": "team" },
        "ListClaimMappings": { "groups": "groups" },
    });
    let request = json!({ "Name": "corp", "Type": "JWT", "MaxTokenTTL": "1h", "Config": config });
    let method = sso::method::read(Api::Nomad, request, None).expect("the method is valid").method;
    let now = Timestamp::from_secs(1_800_000_000);
    assert!(jwt::verify(&method, None, &KeySet::default(), &String::from_utf8_lossy(bytes), now).is_err());

    let Ok(claims) = serde_json::from_slice::<Claims>(bytes) else { return };
    if jwt::check_claims(&method, None, &claims, now).is_ok() {
        assert!(claims["aud"].to_string().contains("\"meshctl\""), "{claims:?}");
    }
    if let Ok(identity) = Identity::new(&method, claims) {
        assert!(identity.user.len() <= 256 && !identity.user.contains(char::is_control), "{identity:?}");
    }
}
