use super::*;
use std::ops::ControlFlow;
use std::time::Duration;

fn key() -> Key {
    Key::derive(b"secret", "s1")
}

fn write_of(object: &str) -> Entry {
    Entry { kind: Kind::Write, object: object.to_owned(), ..Entry::default() }
}

fn append(chain: &mut Chain, mut entry: Entry, text: &mut Vec<u8>) {
    let mut encoded = Vec::new();
    entry.encode(&mut encoded);
    chain.append(Time(chain.head.seq + 1), &encoded, text);
}

/// Four files of a header and three writes each, of which rotation keeps the last three: entries 5 to 16.
fn log(name: &str) -> (Vec<String>, Head) {
    let mut chain = Chain::new(key(), "s1", Head::default());
    let mut text = Vec::new();
    for number in 1..=4u64 {
        chain.append_header(Time(chain.head.seq + 1), number, number.saturating_sub(2).max(1), &mut text);
        (0..3).for_each(|at| append(&mut chain, write_of(&format!("{name}-{number}-{at}")), &mut text));
    }
    (String::from_utf8(text).unwrap().lines().skip(4).map(str::to_owned).collect(), chain.head)
}

fn verify(key: Key, lines: &[String], checkpoint: Head) -> Verification {
    let mut verifier = Verifier::new(key, [checkpoint]);
    lines.iter().zip(1..).for_each(|(line, number)| verifier.check("f", number, line.as_bytes()));
    verifier.finish()
}

#[test]
fn verification_names_each_kind_of_change() {
    let (intact, head) = log("web");
    let rotated = verify(key(), &intact, head);
    assert_eq!((rotated.problems.len(), rotated.first, rotated.last, rotated.lines), (0, 5, 16, 12));
    type Change = fn(&mut Vec<String>);
    let changes: [(Change, &str); 12] = [
        (|lines| lines[2] = lines[2].replace("web", "api"), "f:3: entry 7 was edited"),
        (|lines| lines[11] = lines[11].replace("web", "api"), "entry 16 was edited"),
        (|lines| lines[0] = lines[0].replace("s1", "s2"), "the start of the log"),
        (|lines| drop(lines.remove(2)), "entry 7 is missing"),
        (|lines| drop(lines.drain(4..8)), "entries 9 to 12 are missing"),
        (|lines| drop(lines.drain(..2)), "the start of the log, before entry 7"),
        (|lines| drop(lines.drain(..4)), "the entries before 9 were deleted"),
        (|lines| lines.truncate(10), "entries 15 to 16 are missing at the end"),
        (Vec::clear, "entries 1 to 16 are missing at the end"),
        (|lines| lines.swap(1, 2), "entry 6 is out of order"),
        (|lines| lines.insert(3, "{}".to_owned()), "f:4: not a line"),
        (|lines| *lines = log("other").0, "the log was replaced"),
    ];
    for (change, expected) in changes {
        let mut lines = intact.clone();
        change(&mut lines);
        let problems = verify(key(), &lines, head).problems;
        assert!(problems.iter().any(|problem| problem.contains(expected)), "{expected}: {problems:?}");
    }
    assert!(!verify(Key::derive(b"secret", "s2"), &intact, head).problems.is_empty());
    assert!(verify(key(), &intact, Head { seq: 2, mac: [1; 16] }).problems.is_empty(), "rotated away since");
}

#[test]
fn a_change_of_any_byte_is_found() {
    let (intact, head) = log("web");
    for line in [0, 5, 11] {
        for at in 0..intact[line].len() {
            let mut lines = intact.clone();
            let mut bytes = intact[line].clone().into_bytes();
            bytes[at] ^= if bytes[at].is_ascii_alphabetic() { 0x20 } else { 1 };
            lines[line] = String::from_utf8(bytes).unwrap();
            assert!(!verify(key(), &lines, head).problems.is_empty(), "{}", lines[line]);
        }
    }
}

#[test]
fn users_text_stays_inside_its_field() {
    let text = "a\"}\n{\"kind\":\"log\",\u{1b}[2J\u{7f}\u{85}\u{9b}\u{2028}\u{202e}é\\";
    let mut chain = Chain::new(key(), "s1", Head::default());
    let mut bytes = Vec::new();
    chain.append_header(Time(1), 1, 1, &mut bytes);
    append(&mut chain, write_of(text), &mut bytes);
    let long = || "\0".repeat(1 << 16);
    let identity = Identity { kind: long(), name: long(), id: long(), auth_method: long() };
    let entry = Entry { identity, source: long(), via: long(), api: long(), method: long(), ..write_of(&long()) };
    append(
        &mut chain,
        Entry { route: long(), namespace: long(), parameters: long(), reason: long(), ..entry },
        &mut bytes,
    );
    append(&mut chain, Entry::lost(3, "the disk was full"), &mut bytes);
    let lines: Vec<String> = String::from_utf8(bytes).unwrap().lines().map(str::to_owned).collect();
    assert_eq!(lines.len(), 4);
    assert!(lines[1].replace('é', "").bytes().all(|byte| byte.is_ascii_graphic()), "{}", lines[1]);
    assert_eq!(serde_json::from_str::<Line>(&lines[1]).unwrap().entry, write_of(text));
    assert!(lines[2].len() < LINE_BYTES_MAX);
    let Verification { problems, notes, .. } = verify(key(), &lines, chain.head);
    assert!(
        problems.is_empty() && notes.len() == 1 && notes[0].contains("3 lines were lost"),
        "{problems:?} {notes:?}"
    );
}

#[test]
fn a_flood_becomes_one_counted_line_and_hides_no_other_client() {
    let from = |source: &str| Entry { source: source.to_owned(), ..Entry::default() };
    let mut limit = RateLimit::default();
    let now = Duration::ZERO;
    assert_eq!((0..10_000).filter(|_| limit.admit(now, &from("flood"))).count(), 100);
    assert!(limit.admit(now, &from("other")));
    assert!(limit.is_suppressing(&from("flood")) && !limit.is_suppressing(&from("other")));
    let summaries = limit.take_summaries(now, AuditOutcome::Refused);
    assert_eq!(summaries.iter().map(|one| (one.source.as_str(), one.count)).collect::<Vec<_>>(), [("flood", 9900)]);
    assert!(limit.take_summaries(now, AuditOutcome::Refused).is_empty());
    assert!(limit.admit(Duration::from_secs(10), &from("flood")));

    let mut limit = RateLimit::default();
    let admitted = (0..20_000).filter(|number| limit.admit(now, &from(&number.to_string()))).count();
    let summaries = limit.take_summaries(Duration::from_secs(3600), AuditOutcome::Refused);
    assert_eq!((admitted, summaries.len(), summaries.iter().map(|one| one.count).sum::<u64>()), (1000, 9, 19_000));
    assert!(limit.is_empty());

    let of_node = |via: &str, object: &str| Entry { via: via.to_owned(), ..write_of(object) };
    let long = "\0".repeat(512);
    assert_eq!((0..2000).filter(|_| limit.admit_report(now, &mut of_node("n1", &long))).count(), 5000 / 7);
    assert!(limit.admit_report(now, &mut of_node("n2", "web")));
}

#[test]
fn filters_need_a_match_in_each_list() {
    let list = |items: &[&str]| items.iter().map(|item| (*item).to_owned()).collect();
    let filter = Filter {
        endpoints: list(&["/v1/kv/locks/*", "/v1/job/*/scale", "/v1/txn", "*a*b*"]),
        stages: list(&["OperationComplete"]),
        operations: list(&["PUT"]),
    };
    for (path, is_excluded) in [
        ("/v1/kv/locks/x/y", true),
        ("/v1/kv/locks", false),
        ("/v1/job/web/scale", true),
        ("/v1/job/scale", false),
        ("/v1/txn", true),
        ("/v1/txn/x", false),
        ("/xaxbx", true),
        ("/xbxax", false),
    ] {
        assert_eq!(filter.excludes("PUT", path, AuditOutcome::Ok), is_excluded, "{path}");
    }
    assert!(
        !filter.excludes("DELETE", "/v1/txn", AuditOutcome::Ok)
            && !filter.excludes("PUT", "/v1/txn", AuditOutcome::Received)
    );
}

#[test]
fn requests_are_classified_and_described_without_secrets() {
    let alloc = "/v1/client/allocation/{id}/{*rest}";
    let files = "/v1/client/fs/{verb}/{id}";
    let uuid = "0123abcd-0000-0000-0000-0123456789ab";
    for (method, pattern, target, kind, object, parameters) in [
        ("PUT", "/v1/kv/{*key}", "/v1/kv/a/b%20c?token=secret&cas=3&acquire=secret", Kind::Write, "a/b c", "cas=3"),
        ("DELETE", "/v1/kv/{*key}", "/v1/kv/a?recurs%65", Kind::Write, "a", "recurse"),
        ("GET", "/v1/kv/{*key}", "/v1/kv/a", Kind::Read, "a", ""),
        ("HEAD", "/v1/var/{*path}", "/v1/var/db", Kind::SecretRead, "db", ""),
        ("GET", alloc, "/v1/client/allocation/a1/ex%65c?task=t&command=secret", Kind::Exec, "a1", "task=t"),
        ("GET", alloc, "/v1/client/allocation/a1/gc", Kind::Write, "a1", ""),
        ("PUT", alloc, "/v1/client/allocation/a1/check/web/up", Kind::Read, "a1/web/up", ""),
        ("GET", files, "/v1/client/fs/cat/a1?path=%2Fx", Kind::SecretRead, "a1", "path=/x"),
        ("GET", files, "/v1/client/fs/logs/a1", Kind::Read, "a1", ""),
        ("POST", "/v1/job/{id}/plan", "/v1/job/web/plan", Kind::Read, "web", ""),
        ("POST", "/v1/mesh/consul/acl/login", "/v1/mesh/consul/acl/login", Kind::Login, "", ""),
        ("DELETE", "/v1/acl/token/{accessor}", &format!("/v1/acl/token/{uuid}"), Kind::Write, "0123abcd", ""),
        ("GET", "/v1/acl/token/{accessor}", "/v1/acl/token/secret", Kind::SecretRead, "", ""),
        ("PUT", "/v1/query/{id}", &format!("/v1/query/{uuid}"), Kind::Write, "0123abcd", ""),
    ] {
        let found = route::kind(method, pattern, target.split('?').next().unwrap());
        let entry = route::describe(found, method, pattern, target);
        assert_eq!((found, entry.object.as_str(), entry.parameters.as_str()), (kind, object, parameters), "{target}");
        assert!(!format!("{entry:?}").contains("secret"), "{entry:?}");
    }
    assert_eq!(
        ["/v1/acl/info/secret", "/v1/0123abcd", "/x"].map(|path| route::describe_unrouted("GET", path).route),
        ["/v1/acl*", "/*", "/*"]
    );
    let object = |body: &str| serde_json::from_str::<route::BodyNames>(body).unwrap().object();
    assert_eq!(object(r#"{"Kind": "service-defaults", "Name": "web", "SecretID": "secret"}"#), "service-defaults/web");
}

fn search(lines: &[String], query: &Query, chunk_bytes: usize) -> Found {
    let mut search = Search::new(query, Time(100)).unwrap();
    let mut reader = BackwardLines::default();
    let text = lines.join("\n") + "\n";
    let mut chunks = text.as_bytes().rchunks(chunk_bytes);
    if chunks.try_for_each(|chunk| reader.feed(chunk.to_vec(), |line| search.offer(line))) == ControlFlow::Continue(())
    {
        let _ = search.offer(reader.first_line());
    }
    search.finish()
}

#[test]
fn pages_of_a_search_have_every_line_once() {
    let (lines, _) = log("Web");
    let (odd, even): (Vec<_>, Vec<_>) =
        lines.iter().cloned().partition(|line| head_of(line.as_bytes()).unwrap().seq % 2 == 1);
    let mut query = Query { limit: "4".to_owned(), object: "wEB".to_owned(), ..Query::default() };
    let mut pages = Vec::new();
    loop {
        let found = vec![search(&odd, &query, 7), search(&even, &query, 4096)];
        let reply = Search::new(&query, Time(100)).unwrap().merge(found, Vec::new());
        pages.push(reply.lines.iter().map(|line| line.seq).collect::<Vec<_>>());
        let Some(next) = reply.next else { break };
        query.until = next.to_string();
    }
    assert_eq!(pages, [vec![16, 15, 14, 12], vec![11, 10, 8, 7], vec![6]]);

    let all = search(&lines, &Query::default(), 100);
    let interrupted = Found { lines: Vec::new(), stopped_at: Some(Time(15)) };
    let reply = Search::new(&Query::default(), Time(100)).unwrap().merge(vec![all, interrupted], Vec::new());
    assert_eq!((reply.lines.len(), reply.next), (2, Some(Time(15))));
    let headers = Query { kind: "log".to_owned(), since: "92us".to_owned(), ..Query::default() };
    assert_eq!(search(&lines, &headers, 100).lines.len(), 2);
}

#[test]
fn invalid_queries_say_what_is_expected() {
    for (query, expected) in [
        (Query { since: "yesterday".to_owned(), ..Query::default() }, "a duration such as"),
        (Query { until: "2026-13-01".to_owned(), ..Query::default() }, "a duration such as"),
        (Query { kind: "writes".to_owned(), ..Query::default() }, "secret_read"),
        (Query { limit: "1001".to_owned(), ..Query::default() }, "from 1 to 1000"),
    ] {
        let error = Search::new(&query, Time(0)).err().expect("invalid").to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(Time::parse("2026-01-31").unwrap().to_string(), "2026-01-31T00:00:00.000000Z");
}
