//! Several routes and services on one host, used as a browser uses them: over one connection, and with one cookie jar.

use super::harness::{Proxy, answer, echo, instance, ok};
use crate::options::{ExternalAuth, Options};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

struct Browser {
    connection: BufReader<TcpStream>,
    cookies: BTreeMap<String, String>,
}

impl Browser {
    fn new(proxy: &Proxy) -> Self {
        Self { connection: proxy.open(), cookies: BTreeMap::new() }
    }

    /// Returns the response in lower case, with the headers that the instance got if it echoes them.
    fn get(&mut self, path: &str) -> String {
        let cookies: Vec<_> = self.cookies.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: h\r\nOrigin: https://a.com\r\nAccept-Encoding: gzip\r\nNAME: VALUE\r\n\
             X-Forwarded-Proto: https\r\nCookie: own=1; {}\r\n\r\n",
            cookies.join("; ")
        );
        self.connection.get_mut().write_all(request.as_bytes()).unwrap();
        let response = answer(&mut self.connection).1.to_lowercase();
        for cookie in response.lines().filter_map(|line| line.strip_prefix("set-cookie: ")) {
            let (name, value) = cookie.split(';').next().unwrap().split_once('=').unwrap();
            self.cookies.insert(name.to_owned(), value.to_owned());
        }
        response
    }
}

/// Without what changes between two requests anyway.
fn stable(response: &str) -> Vec<&str> {
    let varies = |line: &&str| ["date:", "cookie:", "content-length:"].iter().any(|name| line.starts_with(name));
    response.lines().filter(|line| !varies(line)).collect()
}

#[test]
fn no_option_of_a_route_changes_its_neighbours() {
    let login = instance(|_, _| Some("HTTP/1.1 204 OK\r\nX-User: ann\r\nSet-Cookie: s=1\r\n\r\n".to_owned()));
    let scheme = ExternalAuth {
        endpoint: format!("http://{login}/"),
        set_auth_headers: vec!["X-User".to_owned()],
        append_auth_headers: Vec::new(),
        timeout: Duration::from_secs(20),
    };
    let external_auth = [("NAME".to_owned(), scheme)].into();
    let proxy = Proxy::start(Options {
        external_auth,
        response_within: Some(Duration::from_millis(500)),
        ..Options::default()
    });
    let shared = instance(echo);
    proxy.route("h/", &[instance(echo)]);
    proxy.route("h/same", &[shared]);
    let mut browser = Browser::new(&proxy);
    let neighbours = ["/", "/same"].map(|path| (path, browser.get(path)));

    // Every documented option gets a route, beside all the others, to the instance that a plain route also has.
    let options = route_tags::FORMS.iter().filter_map(|form| form.strip_prefix("urlprefix-HOST/PATH "));
    for (number, option) in options.enumerate() {
        let path = format!("/option-{number}/");
        proxy.route(&format!("h{path} {}", option.replace("/s", "/h").replace("=100/", "=1/")), &[shared]);
        for _ in 0..2 {
            browser.get(&path);
            for (neighbour, expected) in &neighbours {
                assert_eq!(stable(&browser.get(neighbour)), stable(expected), "{neighbour} beside `{option}`");
            }
        }
    }
}

#[test]
fn routes_that_use_the_same_sticky_cookie_keep_their_own_instances() {
    let proxy = Proxy::start(Options::default());
    let names_itself = || instance(|_, stream| ok(&stream.get_ref().local_addr().ok()?.to_string()));
    for tag in ["h/shop sticky=lb", "h/blog sticky=lb", "h/wiki sticky=true"] {
        proxy.route(tag, &[(); 4].map(|()| names_itself()));
    }
    let mut browser = Browser::new(&proxy);
    let mut seen = BTreeSet::new();
    for path in ["/shop", "/blog", "/wiki"].repeat(20) {
        seen.insert((path, browser.get(path).lines().last().unwrap().to_owned()));
    }
    assert_eq!(seen.len(), 3, "{seen:?}");
}
