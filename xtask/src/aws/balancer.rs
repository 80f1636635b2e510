//! Translates an ALB of the state, with the rules that the API lists, into a configuration for HAProxy that behaves as AWS documents: it reuses connections to
//! targets, adds X-Forwarded-* headers and never retries.

use super::state::{Resource, State, array, string};
use anyhow::{Result, ensure};
use serde_json::Value;

/// `targets` returns the addresses that are registered in a target group. `certificate` serves HTTPS listeners.
/// `rules` returns those of a listener.
pub fn haproxy_config(
    state: &State,
    balancer: &Resource,
    certificate: &str,
    targets: impl Fn(&str) -> Vec<String>,
    rules: impl Fn(&str) -> Result<Value>,
) -> Result<String> {
    let idle = &balancer.attributes["idle_timeout"];
    let mut config = format!(
        "global\n nbthread 1\n maxconn 200\n log stdout format short daemon\n\
         defaults\n mode http\n log global\n option httplog\n option dontlog-normal\n option forwardfor\n option idle-close-on-response\n\
         retries 0\n retry-on none\n http-reuse always\n balance roundrobin\n\
         timeout connect 10s\n timeout client {idle}s\n timeout server {idle}s\n default-server pool-purge-delay {idle}s\n"
    );
    for listener in state.all(&balancer.module, "aws_lb_listener") {
        config += &frontend(listener, certificate, array(&rules(listener.text("arn"))?));
    }
    for group in state.all(&balancer.module, "aws_lb_target_group") {
        let addresses = targets(group.text("arn"));
        ensure!(!addresses.is_empty(), "no Auto Scaling group registers its machines in {}", group.text("arn"));
        config += &backend(group, &addresses);
    }
    Ok(config)
}

fn frontend(listener: &Resource, certificate: &str, rules: &[Value]) -> String {
    let port = &listener.attributes["port"];
    let scheme = listener.text("protocol").to_lowercase();
    let tls = if scheme == "https" { format!("ssl crt {certificate}") } else { String::new() };
    let mut lines = format!(
        "frontend port{port}\n bind :{port} {tls}\n http-request set-header X-Forwarded-Proto {scheme}\n\
         http-request set-header X-Forwarded-Port {port}\n"
    );
    let mut rules: Vec<&Value> = rules.iter().filter(|rule| rule["IsDefault"] != true).collect();
    rules.sort_by_key(|rule| string(&rule["Priority"]).parse::<u16>().ok());
    for rule in rules {
        let group = backend_name(string(&rule["Actions"][0]["TargetGroupArn"]));
        lines += &format!(
            " use_backend {group} if{}\n",
            array(&rule["Conditions"]).iter().map(condition).collect::<String>()
        );
    }
    let default = &listener.attributes["default_action"][0];
    if default["type"] == "redirect" {
        return lines + " http-request redirect scheme https code 301\n";
    }
    lines + &format!(" default_backend {}\n", backend_name(string(&default["target_group_arn"])))
}

fn condition(condition: &Value) -> String {
    let (config, sample) = match string(&condition["Field"]) {
        "source-ip" => return format!(" {{ src {} }}", string(&condition["SourceIpConfig"]["Values"][0])),
        "host-header" => ("HostHeaderConfig", "hdr(host),field(1,:) -i".to_owned()),
        "path-pattern" => ("PathPatternConfig", "path".to_owned()),
        _ => ("HttpHeaderConfig", format!("hdr({})", string(&condition["HttpHeaderConfig"]["HttpHeaderName"]))),
    };
    let patterns = array(&condition[config]["Values"]).iter().map(string);
    let patterns: Vec<String> =
        patterns.map(|text| text.replace('.', "[.]").replace('+', "[+]").replace('*', ".*")).collect();
    format!(" {{ {sample} -m reg '^({})$' }}", patterns.join("|"))
}

fn backend(group: &Resource, addresses: &[String]) -> String {
    let port = &group.attributes["port"];
    let check = &group.attributes["health_check"][0];
    let path = string(&check["path"]);
    let status = string(&check["matcher"]);
    let check_port = string(&check["port"]);
    let tls = if group.text("protocol") == "HTTPS" { "ssl check-ssl verify none" } else { "" };
    let timing = format!(
        "inter {}s fall {} rise {}",
        check["interval"], check["unhealthy_threshold"], check["healthy_threshold"]
    );
    let server = |address| format!(" server {address} {address}:{port} {tls} check port {check_port} {timing}\n");
    format!(
        "backend {}\n option httpchk GET {path}\n http-check expect status {status}\n timeout check {}s\n{}",
        backend_name(group.text("arn")),
        check["timeout"],
        addresses.iter().map(server).collect::<String>()
    )
}

fn backend_name(target_group_arn: &str) -> &str {
    target_group_arn.rsplit('/').next().unwrap_or_default()
}
