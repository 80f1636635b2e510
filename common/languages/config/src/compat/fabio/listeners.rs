//! fabio's listeners and certificate sources. The ingress has one port for HTTP and one for TLS; TCP ports are opened
//! by the tags that name them.

use super::properties::{Options, Properties};
use crate::compat::context::{Context, LOOPBACK, parse_ip};
use crate::compat::merged_tree::{Document, Node};
use document::syntax::tree::Position;
use ordered::CollectMap;
use std::collections::BTreeMap;

const TLS_UP_TO_1_2: [&str; 8] = ["ssl30", "tls10", "tls11", "tls12", "0x0300", "0x0301", "0x0302", "0x0303"];

/// Why a listener cannot be translated.
#[derive(Debug, thiserror::Error)]
enum ListenerError {
    #[error("invalid address `{0}`: expected [IP]:PORT")]
    Address(String),
    #[error("{0}")]
    Template(String),
    #[error("unknown protocol `{0}`")]
    Protocol(String),
    #[error("a second listener for {0} is not supported; keep one, and let the load balancer use it")]
    Second(&'static str),
    #[error("`cs` is not supported with `proto={0}`; let the service end TLS itself")]
    TlsTermination(String),
    #[error("`pxyproto` is not supported here; list the load balancers in `ingress.proxy_protocol` instead")]
    ProxyProtocol,
    #[error("`tlsmin={0}` is not supported; TLS 1.2 and 1.3 are always accepted")]
    TlsVersion(String),
    #[error("`proxy.cs` has no source `{0}`")]
    UnknownSource(String),
    #[error("certificate source `{0}` requires `cert`")]
    NoPath(String),
    #[error(
        "certificate source `{0}`: the files must be NAME.pem with the key in it, or NAME-cert.pem and \
         NAME-key.pem, in one directory"
    )]
    FileNames(String),
    #[error("certificate source `{name}`: `type={kind}` is not supported here; see docs/reference/certificates.md")]
    SourceType { name: String, kind: String },
}

pub(super) fn translate(context: &mut Context<'_>, properties: &mut Properties, native: &mut Document) {
    let named = |mut source: Options| Some((source.take("cs")?, source));
    let mut sources = properties.take("proxy.cs").iter().flat_map(Options::list).filter_map(named).collect_map();
    if let Some(listeners) = properties.take("proxy.addr") {
        for options in Options::list(&listeners) {
            if let Err(error) = listener(context, options, listeners.at, &mut sources, native) {
                context.reader.problem(listeners.at, format!("`proxy.addr`: {error}"), None);
            }
        }
        // The port for HTTP cannot be closed, but routes must not become reachable without TLS.
        if !native.has("ports.ingress") {
            native.set("addresses.ingress", LOOPBACK.to_string());
        }
    }
    let Some(admin) = properties.take("ui.addr") else { return };
    for mut options in Options::list(&admin) {
        if let Err(error) = bind(context, &options.take("").unwrap_or_default(), admin.at, "ingress_admin", native) {
            context.reader.problem(admin.at, format!("`ui.addr`: {error}"), None);
        }
        options.refuse_remaining(&mut context.reader, admin.at, "ui.addr");
    }
}

fn listener(
    context: &mut Context<'_>,
    mut options: Options,
    at: Position,
    sources: &mut BTreeMap<String, Options>,
    native: &mut Document,
) -> Result<(), ListenerError> {
    let address = options.take("").or_else(|| options.take("addr")).unwrap_or_default();
    let source = options.take("cs");
    let default_protocol = if source.is_some() { "https" } else { "http" };
    let protocol = options.take("proto").unwrap_or_else(|| default_protocol.to_owned());
    if options.take("pxyproto").as_deref() == Some("true") {
        return Err(ListenerError::ProxyProtocol);
    }
    if let Some(version) = options.take("tlsmin")
        && !TLS_UP_TO_1_2.contains(&version.as_str())
    {
        return Err(ListenerError::TlsVersion(version));
    }
    match (protocol.as_str(), source) {
        ("http" | "grpc", _) if native.has("ports.ingress") => return Err(ListenerError::Second("HTTP or gRPC")),
        ("http" | "grpc", _) => bind(context, &address, at, "ingress", native)?,
        ("tcp" | "tcp-dynamic" | "tcp+sni", Some(_)) => return Err(ListenerError::TlsTermination(protocol)),
        ("https" | "grpcs" | "tcp+sni" | "https+tcp+sni", _) if native.has("ports.ingress_tls") => {
            return Err(ListenerError::Second("TLS"));
        }
        ("https" | "grpcs" | "tcp+sni" | "https+tcp+sni", source) => {
            bind(context, &address, at, "ingress_tls", native)?;
            if let Some(name) = source {
                let Some(mut options) = sources.remove(&name) else { return Err(ListenerError::UnknownSource(name)) };
                if let Some(path) = options.take("clientca") {
                    native.insert("ingress.client_certificates.ca_file", Node::new(at, context.host.absolute(&path)));
                }
                let directory = certificate_directory(name, options)?;
                native.insert("ingress.certificates", Node::new(at, context.host.absolute(&directory)));
            }
        }
        ("tcp" | "tcp-dynamic", None) => {
            context
                .reader
                .warn(at, format!("`proxy.addr`: `{address}` is opened on every node by the tag that names it"));
        }
        ("prometheus", _) => {
            context.reader.warn(at, format!("`proxy.addr`: `{address}` is not opened; scrape the agent's /v1/metrics"));
        }
        _ => return Err(ListenerError::Protocol(protocol)),
    }
    if let Some(timeout) = options.take("it") {
        native.insert("ingress.idle_timeout", Node::new(at, timeout));
    }
    for key in ["rt", "wt", "strictmatch", "tlsmax", "tlsciphers", "pxytimeout", "refresh"] {
        if options.take(key).is_some() {
            context.reader.warn(at, format!("`proxy.addr`: the option `{key}` has no effect"));
        }
    }
    options.refuse_remaining(&mut context.reader, at, "proxy.addr");
    Ok(())
}

/// Sets the address and the port of the native listener `key`.
fn bind(
    context: &Context<'_>,
    address: &str,
    at: Position,
    key: &str,
    native: &mut Document,
) -> Result<(), ListenerError> {
    let address = context.host.expand(address).map_err(|error| ListenerError::Template(error.to_string()))?;
    let Some((host, port)) = address.rsplit_once(':') else { return Err(ListenerError::Address(address)) };
    let Ok(port) = port.parse::<u16>() else { return Err(ListenerError::Address(address)) };
    if !host.is_empty() {
        let Some(ip) = parse_ip(host) else { return Err(ListenerError::Address(address)) };
        native.insert(&format!("addresses.{key}"), Node::new(at, ip.to_string()));
    }
    native.insert(&format!("ports.{key}"), Node::new(at, i32::from(port)));
    Ok(())
}

/// The directory in which the ingress finds the certificates of a source.
fn certificate_directory(name: String, mut source: Options) -> Result<String, ListenerError> {
    let kind = source.take("type").unwrap_or_default();
    let Some(path) = source.take("cert") else { return Err(ListenerError::NoPath(name)) };
    match kind.as_str() {
        "path" => Ok(path),
        "file" => {
            let key = source.take("key").unwrap_or_else(|| path.clone());
            if !path.ends_with(".pem") || (key != path && key != path.replace("-cert.pem", "-key.pem")) {
                return Err(ListenerError::FileNames(name));
            }
            Ok(path.rsplit_once('/').map_or(".", |(directory, _)| directory).to_owned())
        }
        _ => Err(ListenerError::SourceType { name, kind }),
    }
}
