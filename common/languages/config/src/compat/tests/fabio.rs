use super::*;
use std::path::Path;
use std::time::Duration;

#[test]
fn listeners_and_options_become_the_ingress() {
    let text = "\
        dir = /etc/fabio\n\
        proxy.cs = cs=site;type=path;cert=${dir}/certs\n\
        proxy.addr = :80;it=2m,\\\n  {{ GetPrivateIP }}:443;cs=site;tlsmin=tls12, :5432;proto=tcp\n\
        proxy.strategy: rr\n\
        proxy.responseheadertimeout = 0s\n\
        proxy.header.sts.maxage = 31536000\n\
        proxy.auth = name=staff;type=basic;file=users;realm=\"a, b\";refresh=3s\n\
        registry.consul.tagprefix = urlprefix-\n\
        registry.consul.token =\n\
        ui.addr = 127.0.0.1:9000\n";
    let (settings, warnings) = translated(Dialect::Fabio, &[text]);
    let ports = settings.ports;
    let ingress = settings.ingress;
    assert_eq!((ports.ingress, ports.ingress_tls, ports.ingress_admin), (Some(80), Some(443), Some(9000)));
    assert_eq!((settings.addresses.ingress, texts(settings.addresses.ingress_tls)), (None, texts(["10.0.0.5"])));
    assert_eq!(ingress.certificates.as_deref(), Some(Path::new("/etc/fabio/certs")));
    assert_eq!((ingress.idle_timeout, ingress.response_timeout), (Some(Duration::from_secs(120)), None));
    assert_eq!(
        (ingress.strategy.as_deref(), ingress.sts.unwrap().header_value().as_str()),
        (Some("rr"), "max-age=31536000")
    );
    assert_eq!(ingress.auth["staff"], crate::AuthScheme { file: "/work/users".into(), realm: Some("a, b".to_owned()) });
    assert_eq!(warnings.len(), 2, "{warnings:?}");
}

#[test]
fn a_variable_overrides_the_file() {
    let env = [("FABIO_PROXY_ADDR", ":81"), ("STATUS", "503")].map(|(name, value)| (name.to_owned(), value.to_owned()));
    let host = Host { env: env.into(), ..host() };
    let translation = translate(Dialect::Fabio, &files(&["proxy.addr = :80\nproxy.noroutestatus = ${STATUS}"]), &host);
    let settings = read_native(&translation.unwrap().native);
    assert_eq!((settings.ports.ingress, settings.ingress.noroute_status), (Some(81), Some(503)));
}

#[test]
fn without_a_plain_listener_other_machines_need_tls() {
    let (settings, _) = translated(Dialect::Fabio, &["proxy.addr = :443;proto=tcp+sni"]);
    assert_eq!(texts(settings.addresses.ingress), ["127.0.0.1"]);
}

#[test]
fn what_the_ingress_cannot_do_is_refused() {
    for (text, expected) in [
        ("proxy.addr = :80,:81", "a second listener"),
        ("proxy.addr = :80;pxyproto=true", "`ingress.proxy_protocol`"),
        ("proxy.addr = :443;cs=a", "has no source `a`"),
        ("proxy.addr = :443;cs=a\nproxy.cs = cs=a;type=file;cert=/a.crt;key=/a.key", "NAME-key.pem"),
        ("proxy.addr = :80;speed=1", "the option `speed`"),
        ("ui.addr = :9998;cs=a", "the option `cs`"),
        ("\nproxy.matcher = regex", "f0:2:1: invalid value `regex`"),
        ("a = ${b}${b}\nb = ${a}", "circular"),
    ] {
        let error = refusal(Dialect::Fabio, &[text]);
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn clientca_requires_client_certificates() {
    let text = "proxy.addr = :443;cs=a\nproxy.cs = cs=a;type=path;cert=/c;clientca=/ca";
    let (settings, _) = translated(Dialect::Fabio, &[text]);
    let for_all_hosts = crate::ClientCertificates { ca_file: "/ca".into(), hosts: Vec::new(), required: true };
    assert_eq!(settings.ingress.client_certificates, Some(for_all_hosts));
}
