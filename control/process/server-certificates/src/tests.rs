//! Tests the decisions about certificates, and what nodes are sent. `tests/netns` runs them against real CAs.

use super::acme::{Attempt, repeat_while_missing};
use super::acme_http::{AcmeHttp, take_retry_after};
use super::error::{Retry, SourceError};
use super::feed;
use super::hosts::{RoutedHosts, Selection, SuppliedNames};
use super::plan::plan;
use super::store::{Items, Record, SupplyError, check_supplied, items, segment};
use super::vault::{certificate_in, copied};
use catalog::Catalog;
use cluster_state::{CatalogImage, KvEntry, Namespace, Variable};
use config::IssuedHosts;
use model::{Index, Timestamp};
use pki::SealKey;
use pki::external::leaf::Leaf;
use serde_json::json;
use server_core::auth::variables::purpose;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const DAY: u64 = 24 * 3600;

fn pair(name: &str) -> Items {
    let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
    items([("cert", &made.cert.pem()), ("key", &made.signing_key.serialize_pem())])
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// A record of a certificate that was issued at time 0 for 90 days.
fn issued(host: &str) -> Record {
    let pair = pair(host);
    let leaf = Leaf { validity: 0..=90 * DAY, ..Leaf::from_pem(&pair["cert"], &pair["key"]).unwrap() };
    let record = Record { name: host.to_owned(), ..Record::default() }.attempted("ca", 0);
    record.issued(pair["cert"].clone(), pair["key"].clone(), &leaf, 0)
}

fn by_name<const N: usize>(records: [Record; N]) -> BTreeMap<String, Record> {
    records.map(|record| (record.name.clone(), record)).into()
}

fn image(seal: &SealKey, variables: &[(&str, &str, &Items)]) -> CatalogImage {
    let variable = |(at, (namespace, path, items)): (u64, &(&str, &str, &Items))| {
        Arc::new(Variable {
            namespace: (*namespace).to_owned(),
            path: (*path).to_owned(),
            sealed: seal.seal_as(&purpose(namespace, path), &serde_json::to_vec(items).unwrap()).unwrap(),
            created_at: Timestamp(1),
            modified_at: Timestamp(1),
            created_at_index: Index(at),
            modified_at_index: Index(at),
            history: Default::default(),
        })
    };
    let variables = (1..).zip(variables).map(variable).collect();
    CatalogImage { variables, namespaces: vec![Namespace::named("blue")], ..CatalogImage::default() }
}

#[test]
fn a_certificate_is_renewed_after_two_thirds_of_its_life_or_for_another_ca() {
    let wanted = names(&["a.test"]);
    let records = by_name([issued("a.test")]);
    let early = plan(&wanted, &records, "ca", 1, 60 * DAY - 1);
    assert_eq!((early.order.len(), early.pending.len(), early.next_at), (0, 0, Some(60 * DAY)));
    assert_eq!(plan(&wanted, &records, "ca", 1, 60 * DAY).order, wanted);
    assert_eq!(plan(&wanted, &records, "other", 1, 1).order, wanted);
    assert_eq!(Record::from_items(&records["a.test"].to_items()), records["a.test"]);
}

#[test]
fn changing_tags_frees_no_place_before_the_certificate_expires() {
    let wanted = names(&["b.test", "c.test"]);
    let records = by_name([issued("a.test")]);
    let full = plan(&wanted, &records, "ca", 2, 89 * DAY);
    assert_eq!((full.order, full.over_limit, full.remove), (names(&["b.test"]), names(&["c.test"]), names(&[])));
    let later = plan(&wanted, &records, "ca", 2, 90 * DAY);
    assert_eq!((later.order, later.remove), (wanted.clone(), names(&["a.test"])));

    let failed = Record { name: "a.test".to_owned(), ..Record::default() }.failed(String::new(), Retry::Refused, 0);
    assert_eq!(plan(&wanted, &by_name([failed]), "ca", 1, 3600).over_limit, wanted);
}

#[test]
fn renewals_come_first_and_go_on_above_the_limit() {
    let hopeless = Record { name: "a.test".to_owned(), ..Record::default() }.attempted("ca", 0);
    let planned =
        plan(&names(&["a.test", "b.test", "z.test"]), &by_name([hopeless, issued("z.test")]), "ca", 1, 61 * DAY);
    assert_eq!((planned.order, planned.pending), (names(&["z.test", "a.test"]), ["a.test".to_owned()].into()));
}

#[test]
fn failures_keep_the_certificate_and_back_off() {
    let pauses = |retry, count| {
        let fail = |record: &Record| Some(record.clone().attempted("ca", 0).failed("down".to_owned(), retry, 0));
        let records: Vec<Record> = std::iter::successors(Some(issued("a.test")), fail).skip(1).take(count).collect();
        assert!(records.iter().all(|record| !record.cert.is_empty() && record.problem.is_some()));
        assert!(records.iter().all(|record| record.is_pending == (retry != Retry::Refused)), "the order is kept");
        records.iter().map(|record| record.due_at).collect::<Vec<_>>()
    };
    assert_eq!(pauses(Retry::Unavailable, 11), [2, 4, 8, 16, 32, 64, 128, 256, 512, 900, 900]);
    assert_eq!(pauses(Retry::Refused, 10), [120, 240, 480, 960, 1920, 3840, 7680, 15360, 21600, 21600]);
    assert_eq!([pauses(Retry::After(77), 1), pauses(Retry::After(u64::MAX), 1)], [[77], [7 * DAY]]);
}

#[test]
fn retry_after_is_seconds_or_a_date() {
    for (text, expected) in [("120", Some(120)), ("Thu, 01 Jan 1970 00:01:00 GMT", Some(50)), ("soon", None)] {
        let mut headers = [(http_client::header::RETRY_AFTER, text.parse().unwrap())].into_iter().collect();
        assert_eq!(take_retry_after(&mut headers, UNIX_EPOCH + Duration::from_secs(10)), expected);
        assert!(headers.is_empty());
    }
}

/// Registers an account at a CA on loopback that sends this response, or none.
async fn register_at_broken_ca(response: Option<String>) -> SourceError {
    let file = tempfile::NamedTempFile::new().unwrap();
    let own = pair("127.0.0.1");
    std::fs::write(&file, format!("{}{}", own["cert"], own["key"])).unwrap();
    let tls = Arc::new(pki::Certificates::pair(file.path(), file.path()).unwrap().server(&[]));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let directory = format!("https://{}/dir", listener.local_addr().unwrap());
    let serve = async {
        let mut stream = tokio_rustls::TlsAcceptor::from(tls).accept(listener.accept().await.unwrap().0).await.unwrap();
        assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
        match response {
            Some(response) => drop((stream.write_all(response.as_bytes()).await, stream.flush().await)),
            // Lets the timeout come at once.
            None => tokio::time::pause(),
        }
        std::future::pending().await
    };
    let builder = instant_acme::Account::builder_with_http(Box::new(AcmeHttp::new(Some(file.path())).unwrap()));
    let account = instant_acme::NewAccount { contact: &[], terms_of_service_agreed: true, only_return_existing: false };
    tokio::select! {
        () = serve => unreachable!("it has no end"),
        outcome = builder.create(&account, directory, None) => outcome.err().unwrap().into(),
    }
}

#[tokio::test]
async fn a_broken_ca_costs_limited_time_and_memory() {
    let response =
        |head: &str, body: &str| Some(format!("HTTP/1.1 {head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
    for (response, text, retry) in [
        (response("503 Busy", "<html>"), "answered 503", Retry::Unavailable),
        (response("429 No\r\nRetry-After: 77", r#"{"detail":"too many"}"#), "too many", Retry::After(77)),
        (response("200 OK\r\nRetry-After: 18446744073709551615", "<html>"), "check `directory`", Retry::Refused),
        (response("200 OK", &" ".repeat(1 << 20)), "262144", Retry::Unavailable),
        (None, "did not answer within 30s", Retry::Unavailable),
    ] {
        let error = register_at_broken_ca(response).await;
        assert!(error.to_string().contains(text) && error.retry() == retry, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_404_is_repeated_and_only_three_times() {
    for (status, failures, is_issued, expected) in [(404, 2, true, 3), (404, 9, false, 4), (403, 9, false, 1)] {
        let attempts = std::cell::RefCell::new(Vec::new());
        let outcome = repeat_while_missing(|attempt| {
            attempts.borrow_mut().push(attempt);
            let problem = serde_json::from_value(json!({ "status": status })).unwrap();
            let fails = attempts.borrow().len() <= failures;
            std::future::ready(if fails { Err(SourceError::AcmeRefused(problem)) } else { Ok(()) })
        });
        assert_eq!(outcome.await.is_ok(), is_issued);
        let attempts = attempts.into_inner();
        assert_eq!((attempts.len(), attempts.contains(&Attempt::Last)), (expected, expected == 4));
    }
}

#[test]
fn hosts_are_ordered_if_they_are_allowed_served_and_not_covered() {
    let allow = |domains: &[&str]| IssuedHosts { domains: names(domains), certificates_max: 10 };
    let selection = Selection { included: allow(&["z.test", "*.a.test"]), excluded: Some(allow(&["*.in.a.test"])) };
    let mut routed = RoutedHosts::default();
    assert!(selection.wanted(&routed, &SuppliedNames::default()).is_empty(), "no ingress listens");
    for (service, tag) in [
        ("web", "urlprefix-Shop.a.test:443/cart"),
        ("web", "urlprefix-*.a.test/"),
        ("web", "urlprefix-other.test/"),
        ("web", "urlprefix-db.in.a.test/"),
        ("web", "urlprefix-x.covered.a.test/"),
        ("app@blue", "urlprefix-tls.a.test/"),
        ("db", "urlprefix-tls.a.test/ proto=tcp"),
        ("app@blue", "urlprefix-blue.a.test/"),
        ("app@blue", "urlprefix-shop.a.test/"),
    ] {
        routed.add(service, tag);
    }
    let seal = SealKey::generate().unwrap();
    let wide = pair("*.covered.a.test");
    let blue = pair("*.a.test");
    let variables = [("default", "meshctl/certificates/wide", &wide), ("blue", "meshctl/certificates/own", &blue)];
    let catalog = Catalog::from_image(image(&seal, &variables));
    let wanted = |now| selection.wanted(&routed, &SuppliedNames::of(&catalog, &seal, now));
    assert_eq!(wanted(20_000 * DAY), ["z.test", "shop.a.test"]);
    assert_eq!(wanted(1 << 40), ["z.test", "blue.a.test", "shop.a.test", "x.covered.a.test"], "both have expired");
}

#[test]
fn nodes_get_certificates_and_challenges_but_no_other_variable() {
    let seal = SealKey::generate().unwrap();
    let own = pair("a.test");
    let record = issued("b.test").to_items();
    let order = items([("token", "t"), ("response", "t.thumb"), ("key", "secret")]);
    let variables = [
        ("blue", "meshctl/certificates/own", &own),
        ("default", "meshctl/managed/acme/b_test", &record),
        ("default", "meshctl/acme/orders/c_test", &order),
        ("default", "meshctl/acme/account", &own),
        ("default", "app/db", &own),
        ("blue", "meshctl/managed/acme/b_test", &record),
        ("blue", "meshctl/acme/orders/d_test", &items([("token", "forged")])),
    ];
    let catalog = Catalog::from_image(image(&seal, &variables));
    let ids: Vec<String> = variables.iter().map(|(namespace, path, _)| format!("{namespace}/{path}")).collect();
    let sent = feed::certificates(&catalog, &seal, &ids);
    let sent: Vec<_> = sent.iter().map(|one| [&one.source, &one.namespace, &one.name, &one.key_pem]).collect();
    assert_eq!(sent, [["variable", "blue", "own", &own["key"]], ["acme", "default", "b.test", &record["key"]]]);
    assert_eq!(feed::pages(&catalog, &seal).acme_challenges, items([("t", "t.thumb")]));

    let index = |count: usize| feed::list_index(&Catalog::from_image(image(&seal, &variables[..count])));
    assert!(index(1) != index(2) && index(2) == index(7));
}

#[test]
fn an_unusable_no_route_page_is_reported() {
    let page = |value: Vec<u8>| {
        let key = "fabio/noroute.html".to_owned();
        let created_at_index = Index(1);
        let modified_at_index = Index(1);
        let entry = KvEntry { key, value, flags: 0, session: None, lock_index: 0, created_at_index, modified_at_index };
        let catalog = Catalog::from_image(CatalogImage { kv: vec![Arc::new(entry)], ..CatalogImage::default() });
        let reply = feed::pages(&catalog, &SealKey::generate().unwrap());
        (reply.no_route, reply.problem.is_some())
    };
    assert_eq!(page("<p>é</p>".into()), (Some("<p>é</p>".to_owned()), false));
    assert_eq!([page(vec![b'a'; (64 << 10) + 1]), page(b"caf\xe9".to_vec())], [(None, true), (None, true)]);
    assert_eq!(page(Vec::new()), (None, false));
}

#[test]
fn supplied_certificates_are_checked_and_counted() {
    let seal = SealKey::generate().unwrap();
    let good = pair("a.test");
    let paths: Vec<String> = (0..100).map(|number| format!("meshctl/certificates/{number}")).collect();
    let variables: Vec<_> = paths.iter().map(|path| ("blue", path.as_str(), &good)).collect();
    let catalog = Catalog::from_image(image(&seal, &variables));
    let mismatched = items([("cert", &good["cert"]), ("key", &pair("a.test")["key"])]);
    assert!(matches!(check_supplied(&catalog, "blue", &paths[0], &mismatched), Err(SupplyError::Invalid(_))));
    assert!(matches!(
        check_supplied(&catalog, "blue", "meshctl/certificates/x", &good),
        Err(SupplyError::TooMany { .. })
    ));
    check_supplied(&catalog, "blue", &paths[0], &good).unwrap();
    check_supplied(&catalog, "default", "meshctl/certificates/x", &good).unwrap();
    check_supplied(&catalog, "blue", "app/tls", &mismatched).unwrap();
}

#[test]
fn a_broken_secret_in_vault_keeps_the_last_certificate() {
    let good = pair("a.test");
    let first = copied(Record::default(), Ok(certificate_in(&json!({ "data": good }))));
    assert_eq!((&first.cert, &first.problem), (&good["cert"], &None));
    let versioned = json!({ "data": { "data": good, "metadata": { "version": 2 } } });
    let broken = json!({ "data": { "cert": pair("a.test")["cert"], "key": good["key"] } });
    let kept = copied(first.clone(), Ok(certificate_in(&broken)));
    assert!(kept.cert == first.cert && kept.problem.as_ref().unwrap().contains("does not match"));
    assert_eq!(copied(kept, Ok(certificate_in(&versioned))), first);
}

#[test]
fn any_name_becomes_a_valid_and_distinct_path() {
    let long = "a.".repeat(120);
    let segments = ["a.test", "a_test", "a test", "atest", "é", &long, &format!("{long}b")].map(segment);
    assert_eq!(segments[0], "a_test");
    for segment in &segments {
        assert_eq!(cluster_state::store::path_problem(&format!("meshctl/managed/vault-pki/{segment}")), None);
        assert_eq!(segments.iter().filter(|other| *other == segment).count(), 1);
    }
}
