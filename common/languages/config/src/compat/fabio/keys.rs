//! fabio's properties.

use crate::compat::rules::{Rule, accepted, ignored, moved, read, refused, renamed};

const FIXED: &str = "the ingress does not need this tuning";
const CATALOG: &str = "the ingress reads the agent's own copy of the catalog";
const OVERRIDES: &str = "write the routes to a key below `fabio/config`, and remove the key";

#[rustfmt::skip]
pub(in crate::compat) const RULES: &[Rule] = &[
    read("proxy", "addr cs auth header.sts.maxage header.sts.subdomains header.sts.preload"),
    moved("proxy", "strategy matcher", "ingress"),
    renamed("proxy", "noroutestatus", "ingress.noroute_status"),
    renamed("proxy", "responseheadertimeout", "ingress.response_timeout"),
    renamed("proxy", "deregistergraceperiod", "ingress.shutdown_delay"),
    renamed("proxy", "gzip.contenttype", "ingress.gzip_content_type"),
    renamed("proxy", "header.requestid", "ingress.request_id_header"),
    renamed("proxy", "dialtimeout", "ingress.dial_timeout"),
    renamed("proxy", "maxconn", "ingress.max_idle_upstream_connections"),
    renamed("proxy", "idleconntimeout", "ingress.upstream_idle_timeout"),
    renamed("proxy", "shutdownwait", "ingress.drain_timeout"),
    ignored("proxy", "keepalivetimeout readtimeout writetimeout timeout localip \
        grpcmaxrxmsgsize grpcmaxtxmsgsize grpcshutdowntimeout", FIXED),
    ignored("proxy", "flushinterval globalflushinterval", "responses are passed on as they arrive"),
    ignored("proxy", "log.routes", "`meshctl route` shows the routes"),
    refused("proxy", "header.clientip", "services get the address in `X-Forwarded-For` and `X-Real-Ip`: remove the key")
        .unless(&["X-Forwarded-For", "X-Real-Ip"]),
    refused("proxy", "header.tls", "services get `X-Forwarded-Proto: https`: remove the key")
        .unless(&["X-Forwarded-Proto"]),
    accepted("proxy", "header.tls.value"),

    read("log", "access.target access.format"),
    ignored("log", "level routes.format", "the ingress logs with the agent's `log_level`"),

    refused("registry", "backend", OVERRIDES).unless(&["consul"]),
    ignored("registry", "static.routes static.noroutehtml file.path file.noroutehtmlpath file.interval \
        custom.host custom.scheme custom.checkTLSSkipVerify custom.timeout custom.pollinterval custom.path \
        custom.queryparams custom.noroutehtml", "routes come from the catalog"),
    ignored("registry", "timeout retry", CATALOG),
    ignored("registry.consul", "addr token tls.keyfile tls.certfile tls.cafile tls.capath tls.insecureskipverify \
        serviceMonitors pollinterval requireConsistent allowStale", CATALOG),
    ignored("registry.consul", "register.enabled", "the ingress is not registered as a service; every node runs one")
        .unless(&["false"]),
    ignored("registry.consul", "register.addr register.name register.tags register.checkInterval register.checkTimeout \
        register.checkTLSSkipVerify register.checkDeregisterCriticalServiceAfter",
        "the ingress is not registered as a service; every node runs one"),
    ignored("registry.consul", "checksRequired", "an instance gets no requests while any of its checks is critical")
        .unless(&["all"]),
    ignored("registry.consul", "service.status", "routes use the instances that are passing or have a warning")
        .unless(&["passing,warning", "warning,passing"]),
    refused("registry.consul", "tagprefix", "routes come from tags that begin with `urlprefix-`: rename the tags")
        .unless(&["urlprefix-"]),
    refused("registry.consul", "kvpath", "move the overrides to `fabio/config`, and remove the key")
        .unless(&["/fabio/config", "fabio/config"]),
    refused("registry.consul", "noroutehtmlpath", "move the page to `fabio/noroute.html`, and remove the key")
        .unless(&["/fabio/noroute.html", "fabio/noroute.html"]),
    refused("registry.consul", "namespace", "the ingress serves all namespaces: remove the key").unless(&["default"]),

    read("ui", "addr"),
    ignored("ui", "access", "the route page is read-only, and only for clients on the node").unless(&["ro"]),
    ignored("ui", "color title path routingtable.source.linkenabled routingtable.source.newtab \
        routingtable.source.scheme routingtable.source.host routingtable.source.port",
        "the route page has no settings"),

    ignored("metrics", "target prefix names interval timeout retry graphite.addr statsd.addr dogstatsd.addr \
        circonus.apikey circonus.apiapp circonus.apiurl circonus.brokerid circonus.checkid circonus.submissionurl \
        prometheus.subsystem prometheus.path prometheus.buckets",
        "the ingress's metrics are among the agent's, at /v1/metrics?format=prometheus"),
    refused("tracing", "TracingEnabled", "the ingress exports spans by OTLP, not to Zipkin: set `ingress.tracing` in the \
        agent's file, and remove the key")
        .unless(&["false"]),
    ignored("tracing", "CollectorType ConnectString ServiceName SpanName SpanHost Topic SamplerRate TraceID128Bit",
        "spans are configured by `ingress.tracing` in the agent's file"),
    refused("bgp", "enabled", "announce the addresses with a routing daemon, and remove the key").unless(&["false"]),
    ignored("bgp", "asn anycastaddresses routerid listenport listenaddresses peers enablegrpc grpclistenaddress \
        grpctls \
        certfile keyfile gobgpdcfgfile nexthop", "BGP is not enabled"),
    ignored("glob", "matching.disabled cache.size", FIXED),
    ignored("runtime", "gogc gomaxprocs", "meshctl has no Go runtime"),
    ignored("profile", "mode path", "meshctl has no Go profiler"),
    accepted("", "insecure"),
    refused("aws", "apigw.cert.cn", "only CAs can be trusted for client certificates: remove the key"),
];
