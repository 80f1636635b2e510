//! The options of routes, from the tag to what clients and instances see.

use super::harness::{Proxy, answer, dies, echo, head, instance, ok, refusing};
use crate::options::{ExternalAuth, Options};
use crate::telemetry::stats::Event;
use flate2::write::GzDecoder;
use route_tags::Sts;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

const ACCEPTS_GZIP: &str = "Accept-Encoding: br, gzip\r\n";
const OVER_TLS: &str = "X-Forwarded-Proto: https\r\n";

fn request(line: &str, headers: &str) -> String {
    format!("{line} HTTP/1.1\r\nHost: h\r\n{headers}\r\n")
}

fn ask(proxy: &Proxy, line: &str, headers: &str) -> (u16, String) {
    proxy.ask(&request(line, headers))
}

/// The value of a header in the first head of this text.
fn header<'a>(message: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = message.lines().take_while(|line| !line.is_empty()).filter_map(|line| line.split_once(": "));
    lines.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

fn body(message: &str) -> &str {
    message.split_once("\r\n\r\n").unwrap().1
}

/// The data of the next chunk, which is empty for the last one.
fn chunk(stream: &mut BufReader<TcpStream>) -> Vec<u8> {
    let mut size = String::new();
    stream.read_line(&mut size).unwrap();
    let mut data = vec![0; usize::from_str_radix(size.trim(), 16).unwrap() + 2];
    stream.read_exact(&mut data).unwrap();
    data[..data.len() - 2].to_vec()
}

fn gunzip(bytes: &[u8]) -> String {
    let mut decoder = GzDecoder::new(Vec::new());
    decoder.write_all(bytes).unwrap();
    String::from_utf8(decoder.finish().unwrap()).unwrap()
}

/// Sends a GET over HTTP/2.
fn ask_http2(proxy: &Proxy, path: &str, headers: &[(&str, &str)]) -> http::Response<Vec<u8>> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let stream = tokio::net::TcpStream::connect(proxy.address).await.unwrap();
        let (mut sender, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let request = http::Request::get(format!("http://h{path}"));
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let (response, _) = sender.send_request(request.body(()).unwrap(), true).unwrap();
        let (parts, mut stream) = response.await.unwrap().into_parts();
        let mut body = Vec::new();
        while let Some(data) = stream.data().await.transpose().unwrap() {
            stream.flow_control().release_capacity(data.len()).unwrap();
            body.extend_from_slice(&data);
        }
        http::Response::from_parts(parts, body)
    })
}

fn page_text() -> String {
    (0..20_000).map(|row| format!("<p>{row}</p>")).collect()
}

fn page(head: &str, _: &mut BufReader<TcpStream>) -> Option<String> {
    let text = page_text();
    let headers = "Content-Type: text/html\r\nETag: \"1\"\r\nServer: app";
    let body = if head.starts_with("HEAD") { "" } else { &text };
    Some(format!("HTTP/1.1 200 OK\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}", text.len()))
}

/// Responds with its own port.
fn names_itself(_: &str, stream: &mut BufReader<TcpStream>) -> Option<String> {
    ok(&stream.get_ref().local_addr().ok()?.port().to_string())
}

fn fails(_: &str, _: &mut BufReader<TcpStream>) -> Option<String> {
    Some("HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\n\r\n".to_owned())
}

#[test]
fn responses_are_compressed_for_every_version_of_http() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/ gzip=true", &[instance(page)]);
    let mut client = proxy.open();
    for _ in 0..2 {
        client.get_mut().write_all(request("GET /", ACCEPTS_GZIP).as_bytes()).unwrap();
        let response = head(&mut client).unwrap();
        let headers = ["content-encoding", "content-length", "vary", "etag"].map(|name| header(&response, name));
        assert_eq!(headers, [Some("gzip"), None, Some("Accept-Encoding"), Some("W/\"1\"")]);
        let compressed: Vec<u8> =
            std::iter::repeat_with(|| chunk(&mut client)).take_while(|data| !data.is_empty()).flatten().collect();
        assert!(gunzip(&compressed) == page_text() && compressed.len() < page_text().len() / 3);
    }

    client.get_mut().write_all(request("HEAD /", ACCEPTS_GZIP).as_bytes()).unwrap();
    assert_eq!(header(&head(&mut client).unwrap(), "content-length"), Some(&*page_text().len().to_string()));

    client.get_mut().write_all(format!("GET / HTTP/1.0\r\n{ACCEPTS_GZIP}\r\n").as_bytes()).unwrap();
    let _ = head(&mut client);
    let mut compressed = Vec::new();
    client.read_to_end(&mut compressed).unwrap();
    assert!(gunzip(&compressed) == page_text());

    let response = ask_http2(&proxy, "/", &[("accept-encoding", "gzip")]);
    assert!(!response.headers().contains_key("content-length") && gunzip(response.body()) == page_text());
    assert!(body(&proxy.get("/").1) == page_text());
}

#[test]
fn compression_holds_no_event_back_and_hides_no_truncation() {
    let proxy = Proxy::start(Options { gzip_content_type: Some("^text/".to_owned()), ..Options::default() });
    let source = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.route("/", &[source.local_addr().unwrap()]);
    proxy.route("/plain gzip=false", &[instance(page)]);
    assert!(body(&ask(&proxy, "GET /plain", ACCEPTS_GZIP).1) == page_text());

    let mut client = proxy.open();
    client.get_mut().write_all(request("GET /", ACCEPTS_GZIP).as_bytes()).unwrap();
    let mut source = source.accept().unwrap().0;
    source
        .write_all(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n")
        .unwrap();
    assert_eq!(header(&head(&mut client).unwrap(), "content-encoding"), Some("gzip"));
    let mut decoder = GzDecoder::new(Vec::new());
    for event in ["data: 1\n\n", "data: 2\n\n"] {
        source.write_all(format!("9\r\n{event}\r\n").as_bytes()).unwrap();
        while !decoder.get_ref().ends_with(event.as_bytes()) {
            decoder.write_all(&chunk(&mut client)).and_then(|()| decoder.flush()).unwrap();
        }
    }
    drop(source);
    assert_eq!(client.read(&mut [0]).unwrap(), 0, "the connection ends without a last chunk");
}

#[test]
fn hsts_is_sent_to_secure_clients_only() {
    let sts = Some(Sts { max_age: 60, subdomains: false, preload: false });
    let proxy = Proxy::start(Options { sts, ..Options::default() });
    proxy.route("/node", &[instance(echo)]);
    proxy.route("/own sts=1h,subdomains,preload", &[instance(echo)]);
    proxy.route("/moved redirect=301,https://new/ sts=5 set_response_header=X-A:1", &[]);
    for (path, expected) in [
        ("/node", "max-age=60"),
        ("/own", "max-age=3600; includeSubdomains; preload"),
        ("/moved", "max-age=5"),
        ("/none", "max-age=60"),
    ] {
        let [secure, plain] = [OVER_TLS, ""].map(|headers| ask(&proxy, &format!("GET {path}"), headers).1);
        assert_eq!([&secure, &plain].map(|one| header(one, "strict-transport-security")), [Some(expected), None]);
    }
    assert_eq!(header(&proxy.get("/moved").1, "x-a"), Some("1"));
}

#[test]
fn headers_are_set_and_removed() {
    let proxy = Proxy::start(Options::default());
    let edits = "set_request_header=X-Tenant:a%20b remove_request_header=Cookie,X-Real-Ip";
    proxy.route(&format!("/request {edits}"), &[instance(echo)]);
    proxy.route("/response set_response_header=X-Frame-Options:DENY remove_response_header=Server", &[instance(page)]);
    let (_, response) = ask(&proxy, "GET /request", "X-Tenant: forged\r\nX_Tenant: forged\r\nCookie: a=1\r\n");
    let received = body(&response);
    assert_eq!(
        ["x-tenant", "x_tenant", "cookie", "x-real-ip"].map(|name| header(received, name)),
        [Some("a b"), None, None, None]
    );
    let response = ask_http2(&proxy, "/response", &[]);
    assert!(response.headers()["x-frame-options"] == "DENY" && !response.headers().contains_key("server"));
}

#[test]
fn preflights_need_no_credentials_and_refusals_are_readable() {
    let proxy = Proxy::start(external_auth(instance(auth_service)));
    let cors = "cors_origins=https://*.a.example cors_methods=PUT cors_credentials=true cors_max_age=10m";
    proxy.route(&format!("/ auth=sso {cors}"), &[instance(echo)]);
    let from = |origin: &str, line, more: &str| ask(&proxy, line, &format!("Origin: https://{origin}\r\n{more}"));
    let preflight = "Access-Control-Request-Method: PUT\r\nAccess-Control-Request-Headers: x-a\r\n";

    let (status, response) = from("app.a.example", "OPTIONS /", preflight);
    let allowed = ["allow-origin", "allow-credentials", "allow-methods", "allow-headers", "max-age"]
        .map(|name| header(&response, &format!("access-control-{name}")).unwrap_or_default());
    assert_eq!((status, allowed), (204, ["https://app.a.example", "true", "PUT", "x-a", "600"]));
    let (status, response) = from("a.example.org", "OPTIONS /", preflight);
    assert!(
        status == 403 && !response.contains("access-control") && proxy.events(Event::CorsDenied) == 1,
        "{response}"
    );

    for (line, cookie, expected) in [("PUT /", "Cookie: ann\r\n", 200), ("PUT /", "", 302), ("OPTIONS /", "", 302)] {
        let (status, response) = from("app.a.example", line, cookie);
        let headers = ["access-control-allow-origin", "vary"].map(|name| header(&response, name));
        assert_eq!((status, headers), (expected, [Some("https://app.a.example"), Some("Origin")]));
    }
}

#[test]
fn rate_limits_count_the_client_behind_a_trusted_proxy() {
    let from = |proxy: &Proxy, hops: &str| ask(proxy, "GET /", &format!("X-Forwarded-For: {hops}\r\n"));
    let trusted = ["127.0.0.0/8", "10.0.0.0/8"].map(|range| range.parse().unwrap()).into();
    let proxy = Proxy::start(Options { trusted, ..Options::default() });
    proxy.route("/ rate_limit=4/h client_rate_limit=2/h", &[instance(echo)]);
    let hops =
        ["192.0.2.1", "198.51.100.1, 192.0.2.1", "198.51.100.2, 192.0.2.1, 10.0.0.9", "2001:db8::1", "192.0.2.2"];
    assert_eq!(hops.map(|hops| from(&proxy, hops).0), [200, 200, 429, 200, 200]);
    let response = ask_http2(&proxy, "/", &[]);
    let wait: u32 = response.headers()["retry-after"].to_str().unwrap().parse().unwrap();
    assert!(response.status() == 429 && (800..=900).contains(&wait) && proxy.events(Event::RateLimited) == 2);

    let exposed = Proxy::start(Options { trusted: Vec::new(), ..Options::default() });
    exposed.route("/ client_rate_limit=1/h", &[instance(echo)]);
    assert_eq!(["192.0.2.1", "192.0.2.2"].map(|hops| from(&exposed, hops).0), [200, 429]);
}

fn external_auth(service: SocketAddr) -> Options {
    let scheme = ExternalAuth {
        endpoint: format!("http://{service}/verify"),
        set_auth_headers: ["X-User", "X-Role", "X-Connection"].map(str::to_owned).into(),
        append_auth_headers: Vec::new(),
        timeout: Duration::from_secs(20),
    };
    Options { external_auth: [("sso".to_owned(), scheme)].into(), ..Options::default() }
}

/// Acts as the request's cookie says.
fn auth_service(head: &str, stream: &mut BufReader<TcpStream>) -> Option<String> {
    let connection = stream.get_ref().peer_addr().ok()?;
    let uri = header(head, "x-forwarded-uri")?;
    Some(match header(head, "cookie") {
        Some("crash") => return None,
        Some("old") => {
            "HTTP/1.1 202 OK\r\nSet-Cookie: s=new\r\nSet-Cookie: t=2\r\nContent-Length: 0\r\n\r\n".to_owned()
        }
        Some("junk") => "200 OK\r\n\r\n".to_owned(),
        Some("short") => "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nnone\r\n".to_owned(),
        Some(user) => format!("HTTP/1.1 204 No Content\r\nX-User: {user}\r\nX-Connection: {connection}\r\n\r\n"),
        None => format!(
            "HTTP/1.1 302 Found\r\nLocation: /login?to={uri}\r\nSet-Cookie: a=1\r\nSet-Cookie: b=2\r\n\
             Keep-Alive: timeout=5\r\nTransfer-Encoding: chunked\r\n\r\n6\r\nlog in\r\n0\r\n\r\n"
        ),
    })
}

#[test]
fn an_external_service_admits_a_request_and_names_the_user() {
    let proxy = Proxy::start(external_auth(instance(auth_service)));
    proxy.route("/ auth=sso", &[instance(echo)]);
    let upload = request("POST /", "Cookie: ann\r\nX-User: root\r\nX-Role: admin\r\nContent-Length: 4\r\n") + "data";
    let [first, second] = [(); 2].map(|()| proxy.ask(&upload).1);
    let received = body(&first);
    assert_eq!((header(received, "x-user"), header(received, "x-role"), body(received)), (Some("ann"), None, "data"));
    assert_eq!(header(received, "x-connection").unwrap(), header(body(&second), "x-connection").unwrap());
}

#[test]
fn cookies_that_the_external_service_renews_reach_the_client_with_any_response() {
    let proxy = Proxy::start(external_auth(instance(auth_service)));
    let logs_out = |_: &str, _: &mut BufReader<TcpStream>| Some("HTTP/1.1 204 OK\r\nSet-Cookie: s=\r\n\r\n".to_owned());
    proxy.route("/ auth=sso", &[instance(names_itself)]);
    proxy.route("/down auth=sso", &[refusing()]);
    proxy.route("/moved auth=sso redirect=302,https://example.com/", &[refusing()]);
    proxy.route("/logout auth=sso", &[instance(logs_out)]);
    for (path, status, cookies) in [
        ("/", 200, ["s=new", "t=2"]),
        ("/down", 502, ["s=new", "t=2"]),
        ("/moved", 302, ["s=new", "t=2"]),
        ("/logout", 204, ["s=", "t=2"]),
    ] {
        let response = ask_http2(&proxy, path, &[("cookie", "old")]);
        assert_eq!(Vec::from_iter(response.headers().get_all("set-cookie")), cookies, "{path}");
        assert_eq!(response.status(), status);
        assert_eq!(response.headers()["cache-control"], "private");
    }
    assert_eq!(header(&ask(&proxy, "GET /", "Cookie: ann\r\n").1, "cache-control"), None);
}

#[test]
fn the_ingress_shows_its_own_errors_as_the_operators_pages() {
    let dir = tempfile::tempdir().unwrap();
    let error_pages = [502, 503, 504].map(|status| (status, dir.path().join(status.to_string())));
    for (status, file) in &error_pages {
        std::fs::write(file, format!("\u{feff}<p>{status}")).unwrap();
    }
    let options = Options { error_pages: error_pages.clone().into(), ..Options::default() };
    let proxy = Proxy::start(options.clone());
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.route("/502", &[refusing()]);
    proxy.route("/503", &[]);
    proxy.route("/504 response_timeout=50ms", &[silent.local_addr().unwrap()]);
    proxy.route("/own", &[instance(fails)]);
    for status in [502, 503, 504] {
        let (seen, response) = ask(&proxy, &format!("GET /{status}"), "Accept: text/html,*/*;q=0.8\r\n");
        assert_eq!((seen, body(&response)), (status, format!("<p>{status}").as_str()));
        assert_eq!(header(&response, "content-type"), Some("text/html; charset=utf-8"));
    }
    assert!(!ask(&proxy, "GET /502", "Accept: application/json\r\n").1.contains("<p>"));
    assert!(!proxy.get("/own").1.contains("<p>"), "an instance's own error is passed on");

    std::fs::remove_file(&error_pages[0].1).unwrap();
    let refused = crate::filters::SharedFilters::new(&options).err().unwrap().to_string();
    assert!(refused.contains("502: No such file"), "{refused}");
}

#[test]
fn the_refusal_of_an_external_service_reaches_the_client() {
    let proxy = Proxy::start(external_auth(instance(auth_service)));
    proxy.route("/ auth=sso", &[instance(echo)]);
    let (status, response) = proxy.get("/a?b");
    assert_eq!((status, header(&response, "location"), body(&response)), (302, Some("/login?to=/a?b"), "log in"));
    assert_eq!(header(&response, "keep-alive"), None);
    let response = ask_http2(&proxy, "/", &[]);
    assert_eq!(Vec::from_iter(response.headers().get_all("set-cookie")), ["a=1", "b=2"]);
    assert_eq!((&response.body()[..], proxy.events(Event::AuthDenied)), (&b"log in"[..], 2));
}

#[test]
fn without_an_answer_of_the_external_service_nobody_is_admitted() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut options = external_auth(instance(auth_service));
    for (name, address) in [("down", refusing()), ("silent", silent.local_addr().unwrap())] {
        let endpoint = format!("http://{address}");
        let timeout = Duration::from_millis(30);
        let scheme = ExternalAuth { endpoint, timeout, ..options.external_auth["sso"].clone() };
        options.external_auth.insert(name.to_owned(), scheme);
    }
    let proxy = Proxy::start(options);
    for scheme in ["sso", "down", "silent"] {
        proxy.route(&format!("/{scheme} auth={scheme}"), &[instance(echo)]);
    }
    let cases =
        [("sso", "crash"), ("sso", "junk"), ("sso", "short"), ("down", "ann"), ("silent", "ann"), ("sso", "ann")];
    let statuses = cases.map(|(path, cookie)| ask(&proxy, &format!("GET /{path}"), &format!("Cookie: {cookie}\r\n")).0);
    assert_eq!((statuses, proxy.events(Event::AuthFailed)), ([502, 502, 502, 502, 502, 200], 5));
}

#[test]
fn a_sticky_cookie_works_on_every_node_until_its_instance_is_gone() {
    let instances = [(); 4].map(|()| instance(names_itself));
    let tag = "/ sticky=lb";
    let nodes = [(); 2].map(|()| Proxy::start(Options::default()));
    for node in nodes.iter() {
        node.route(tag, &instances);
    }
    let (_, first) = nodes[0].get("/");
    let cookie = header(&first, "set-cookie").unwrap().split(';').next().unwrap();
    let port = body(&first);
    let again = |node| ask(node, "GET /", &format!("Cookie: a=1; {cookie}\r\n")).1;
    for response in nodes.iter().cycle().take(20).map(again) {
        assert_eq!((body(&response), header(&response, "set-cookie")), (port, None));
    }
    let response = ask_http2(&nodes[1], "/", &[("cookie", "a=1"), ("cookie", cookie)]);
    assert_eq!(response.body(), port.as_bytes());

    nodes[1].route(tag, &Vec::from_iter(instances.into_iter().filter(|address| address.port().to_string() != port)));
    let moved = again(&nodes[1]);
    assert!(body(&moved) != port && !header(&moved, "set-cookie").unwrap().starts_with(cookie), "{moved}");
}

#[test]
fn a_sticky_cookie_names_the_instance_that_has_answered() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/ sticky=true", &[instance(dies), instance(dies), instance(names_itself)]);
    let cookies: BTreeSet<String> =
        (0..10).map(|_| header(&proxy.get("/").1, "set-cookie").unwrap().to_owned()).collect();
    assert_eq!(cookies.len(), 1, "{cookies:?}");
}

#[test]
fn retries_are_limited_per_request_and_per_route() {
    let proxy = Proxy::start(Options::default());
    proxy.route("/never retries=0", &[instance(dies)]);
    proxy.route("/often retries=4 rate_limit=1/h", &[instance(dies)]);
    proxy.route("/budget retries=1 retry_budget=20%", &[instance(dies)]);
    let retries = |path, requests| {
        let before = proxy.events(Event::Retried);
        assert!((0..requests).all(|_| proxy.get(path).0 == 502));
        proxy.events(Event::Retried) - before
    };
    assert_eq!([retries("/never", 1), retries("/often", 1), retries("/budget", 100)], [0, 4, 20]);
    assert_eq!(proxy.events(Event::RetryBudgetExhausted), 80);
}

#[test]
fn a_routes_timeout_replaces_that_of_the_node() {
    let proxy = Proxy::start(Options { response_within: Some(Duration::from_secs(3600)), ..Options::default() });
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.route("/ response_timeout=30ms", &[silent.local_addr().unwrap()]);
    assert_eq!(proxy.get("/").0, 504);
}

#[test]
fn a_failing_instance_is_ejected_unless_it_is_needed() {
    let proxy = Proxy::start(Options::default());
    let tag = "/ eject_after=3 eject_for=1h";
    let bad = instance(fails);
    let good = instance(names_itself);
    let failures = |requests| (0..requests).filter(|_| proxy.get("/").0 == 500).count();
    proxy.route(tag, &[bad, good]);
    assert_eq!((failures(100), proxy.events(Event::InstanceEjected)), (3, 1));
    proxy.route(tag, &[bad]);
    assert_eq!(failures(5), 5, "its own answer is better than a 503");
    proxy.route(tag, &[bad, instance(fails)]);
    assert_eq!((failures(20), proxy.events(Event::InstanceEjected)), (20, 1));
}

#[test]
fn the_access_log_has_the_configured_format() {
    let dir = tempfile::tempdir().unwrap();
    let address = instance(names_itself);
    let format =
        r#"$remote_host "$request" $response_status $response_body_size "$header.Referer" $upstream_request_url"#;
    let access_log = Some(dir.path().join("log"));
    let access_log_format = format.parse().unwrap();
    let proxy = Proxy::start(Options { access_log, access_log_format, ..Options::default() });
    proxy.route("/a strip=/a", &[address]);
    let mut client = proxy.open();
    for request in [request("GET /a/b?c", "Referer: \"x\r\n"), request("GET /none", ""), "junk\r\n\r\n".to_owned()] {
        client.get_mut().write_all(request.as_bytes()).unwrap();
        answer(&mut client);
    }
    drop(client);
    ask_http2(&proxy, "/a", &[]);
    drop(proxy);
    let size = address.port().to_string().len();
    let expected = [
        format!(r#"127.0.0.1 "GET /a/b?c HTTP/1.1" 200 {size} "\x22x" http://{address}/b?c"#),
        r#"127.0.0.1 "GET /none HTTP/1.1" 404 9 "" "#.to_owned(),
        r#"127.0.0.1 "" 400 21 "" "#.to_owned(),
        format!(r#"127.0.0.1 "GET /a HTTP/2.0" 200 {size} "" http://{address}/"#),
    ];
    assert_eq!(Vec::from_iter(std::fs::read_to_string(dir.path().join("log")).unwrap().lines()), expected);
}
