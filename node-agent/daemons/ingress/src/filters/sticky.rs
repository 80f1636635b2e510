//! Sticky cookies, which lead a client to the same instance again.
//!
//! The value is the instance's [`Target::sticky_id`]. It is the same on every node, so nothing is stored, and it does
//! not reveal the instance's address.

use http_codec::{Headers, name};
use route_tags::{Sticky, Target};

/// Names the target that has answered, unless the client's cookie does so already. It replaces the route's other `targets`
/// in the cookie, and leaves the instances of other routes there.
pub fn set_cookie(
    sticky: &Sticky,
    targets: &[Target],
    target: &Target,
    request: &Headers,
    is_secure: bool,
    response: &mut Headers,
) {
    if sticky.find(targets, request).is_some_and(|named| named.sticky_id == target.sticky_id) {
        return;
    }
    let of_others = sticky.requested_ids(request).filter(|id| targets.iter().all(|own| own.sticky_id != *id));
    let ids = [target.sticky_id].into_iter().chain(of_others).take(Sticky::IDS_MAX);
    let value = ids.map(|id| format!("{id:016x}")).collect::<Vec<_>>().join(".");
    let max_age = sticky.max_age.map(|age| format!("; Max-Age={}", age.as_secs())).unwrap_or_default();
    let secure = if is_secure { "; Secure" } else { "" };
    let cookie = &sticky.cookie;
    response.append(name::SET_COOKIE, format!("{cookie}={value}; Path=/{max_age}; HttpOnly; SameSite=Lax{secure}"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use route_tags::{Filters, Rules};
    use std::sync::Arc;
    use std::time::Duration;

    fn sticky() -> Sticky {
        Sticky { cookie: "lb".to_owned(), max_age: Some(Duration::from_secs(60)) }
    }

    fn target(sticky_id: u64, share: f64, sticky: Option<Sticky>) -> Target {
        let rules = Rules { filters: Some(Arc::new(Filters { sticky, ..Filters::default() })), ..Rules::default() };
        Target {
            service: "web".into(),
            address: ([10, 0, 0, 1], 80).into(),
            rules: Arc::new(rules),
            share,
            local_share: 0.0,
            sticky_id,
        }
    }

    #[test]
    fn a_cookie_selects_only_a_sticky_target_that_gets_requests() {
        let targets = [target(0xab, 0.5, Some(sticky())), target(0xcd, 0.0, Some(sticky())), target(0, 0.5, None)];
        for (cookie, expected) in [
            ("a=1; lb=00000000000000ab; b=2", Some(0xab)),
            ("lb=junk; lb=00000000000000ab", Some(0xab)),
            ("xlb=00000000000000ab", None),
            ("lb=00000000000000cd", None),
            ("lb=0000000000000000", None),
            ("lb=00000000000000ef", None),
            ("lb=", None),
        ] {
            let request = Headers::from_iter([("cookie", cookie)]);
            assert_eq!(sticky().find(&targets, &request).map(|target| target.sticky_id), expected, "{cookie}");
        }
    }

    #[test]
    fn the_cookie_is_set_when_it_changes() {
        let response = |cookie: &str| {
            let request = Headers::from_iter([("cookie", cookie)]);
            let mut response = Headers::default();
            let targets = [0xab, 0xcd].map(|id| target(id, 0.5, Some(sticky())));
            set_cookie(&sticky(), &targets, &targets[0], &request, true, &mut response);
            response
        };
        let expected = "lb=00000000000000ab; Path=/; Max-Age=60; HttpOnly; SameSite=Lax; Secure";
        assert_eq!(response("lb=00000000000000cd"), Headers::from_iter([("set-cookie", expected)]));
        assert!(response("lb=00000000000000ab").is_empty());
    }
}
