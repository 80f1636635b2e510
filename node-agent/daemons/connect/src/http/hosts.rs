//! An ingress gateway's HTTP listener: the request's host chooses the service, and then its discovery chain decides.

use crate::http::chain::{ChainRouter, NO_ROUTE};
use crate::http::protocol::{GatewayListener, GatewayService};
use crate::http::request::{edit_request, edit_response};
use crate::http::table::Source;
use crate::tables::Tables;
use http_codec::{Headers, RequestHead};
use ingress::embed::{Decision, Rejection, Router};
use std::cell::RefCell;
use std::sync::Arc;
use tokio::sync::watch;

pub struct HostRouter {
    listener: Arc<GatewayListener>,
    source: Source,
    tables: watch::Receiver<Arc<Tables>>,
    /// The router for the service of the latest request, which the next request nearly always wants too.
    chain: RefCell<Option<ChainRouter>>,
    is_replaced: Box<dyn Fn() -> bool>,
}

impl HostRouter {
    /// `is_replaced` tells when the listener's settings have changed.
    pub fn new(
        listener: Arc<GatewayListener>,
        source: Source,
        tables: watch::Receiver<Arc<Tables>>,
        is_replaced: Box<dyn Fn() -> bool>,
    ) -> Self {
        Self { listener, source, tables, chain: RefCell::default(), is_replaced }
    }
}

impl Router for HostRouter {
    fn route(&self, request: &mut RequestHead, random: u64) -> Result<Decision, Rejection> {
        let position = find(&self.listener.services, &request.host).ok_or(NO_ROUTE)?;
        let GatewayService { service, request_headers, response_headers, .. } = &self.listener.services[position];

        // Let the service's own discovery chain decide.
        let mut chain = self.chain.borrow_mut();
        chain.take_if(|chain| chain.service() != service);
        let chain = chain
            .get_or_insert_with(|| ChainRouter::new(service.as_str().into(), self.source.clone(), self.tables.clone()));
        let mut decision = chain.route(request, random)?;

        // Apply the gateway's header edits after the chain's.
        edit_request(request_headers, &mut request.headers);
        if !response_headers.is_empty() {
            let listener = Arc::clone(&self.listener);
            let of_chain = decision.policy.edit_response.take();
            decision.policy.edit_response = Some(Box::new(move |headers: &mut Headers| {
                if let Some(edit) = &of_chain {
                    edit(headers);
                }
                edit_response(&listener.services[position].response_headers, headers);
            }));
        }
        Ok(decision)
    }

    fn is_obsolete(&self) -> bool {
        (self.is_replaced)()
    }
}

/// How well a pattern fits a host. Greater is better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    Any,
    Prefix { length: usize },
    Suffix { length: usize },
    Exact { length: usize },
}

/// The position of the service whose pattern fits the host best.
fn find(services: &[GatewayService], host: &str) -> Option<usize> {
    let host = host.to_ascii_lowercase();
    let fits = services.iter().enumerate().filter_map(|(position, service)| {
        let best = if service.hosts.is_empty() {
            has_default_prefix(&service.service, &host).then_some(Fit::Prefix { length: service.service.len() })
        } else {
            service.hosts.iter().filter_map(|pattern| fit(pattern, &host)).max()
        };
        Some((best?, position))
    });
    fits.max().map(|(_, position)| position)
}

/// A pattern without a port fits every port.
fn fit(pattern: &str, host: &str) -> Option<Fit> {
    let length = pattern.len();
    let host = if without_port(pattern) == pattern { without_port(host) } else { host };
    match pattern.strip_prefix('*') {
        Some("") => Some(Fit::Any),
        Some(suffix) => {
            let end = host.get(host.len().checked_sub(suffix.len()).filter(|start| *start > 0)?..)?;
            end.eq_ignore_ascii_case(suffix).then_some(Fit::Suffix { length })
        }
        None => host.eq_ignore_ascii_case(pattern).then_some(Fit::Exact { length }),
    }
}

/// `<name>.ingress.*`, with the namespace after `ingress` unless that is `default`.
fn has_default_prefix(service: &str, host: &str) -> bool {
    let prefix = match service.rsplit_once('@') {
        Some((name, namespace)) => format!("{name}.ingress.{namespace}."),
        None => format!("{service}.ingress."),
    };
    host.starts_with(&prefix.to_ascii_lowercase())
}

fn without_port(host: &str) -> &str {
    host.rsplit_once(':')
        .filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()))
        .map_or(host, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_host_chooses_the_service() {
        let service = |(name, hosts): (&str, &[&str])| GatewayService {
            service: name.to_owned(),
            hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
            ..GatewayService::default()
        };
        let services: [(&str, &[&str]); 6] = [
            ("api", &[]),
            ("api@blue", &[]),
            ("shop", &["Shop.example"]),
            ("admin", &["shop.example:81"]),
            ("sites", &["*.example"]),
            ("eu", &["*.eu.example"]),
        ];
        let services = services.map(service);
        for (host, expected) in [
            ("api.ingress.consul:8080", Some("api")),
            ("api.ingress.blue.consul", Some("api@blue")),
            ("SHOP.example:80", Some("shop")),
            ("shop.example:81", Some("admin")),
            ("a.example", Some("sites")),
            ("a.eu.example", Some("eu")),
            (".example", None),
            ("api", None),
            ("", None),
        ] {
            assert_eq!(find(&services, host).map(|found| services[found].service.as_str()), expected, "{host}");
        }
        assert_eq!(find(&[service(("all", &["*"]))], "[::1]:80"), Some(0));
    }
}
