//! Every field of every kind. Those marked `inert` are stored and read back, but nothing acts on them: writing one
//! gives a warning.

use super::Type::{self, Bool, Duration, Integer, List, LongList, Map, Object, Open, Output, Unsupported, Weight};
use super::{Field, Text, field, inert};
use crate::kind::Kind;

/// The fields that all kinds have, and further ones.
macro_rules! entry {
    ($($field:expr),* $(,)?) => {
        Object(&[
            field("Kind", TEXT),
            field("Name", TEXT),
            NAMESPACE,
            PARTITION,
            field("Meta", META),
            field("CreateIndex", Output),
            field("ModifyIndex", Output),
            field("Hash", Output),
            $($field),*
        ])
    };
}

pub(crate) fn of(kind: Kind) -> Type {
    match kind {
        Kind::Mesh => MESH,
        Kind::ProxyDefaults => PROXY_DEFAULTS,
        Kind::ServiceDefaults => SERVICE_DEFAULTS,
        Kind::ServiceResolver => SERVICE_RESOLVER,
        Kind::ServiceSplitter => SERVICE_SPLITTER,
        Kind::ServiceRouter => SERVICE_ROUTER,
        Kind::ServiceIntentions => SERVICE_INTENTIONS,
        Kind::IngressGateway => INGRESS_GATEWAY,
        Kind::TerminatingGateway => TERMINATING_GATEWAY,
        Kind::ExportedServices => EXPORTED_SERVICES,
    }
}

const fn one_of(values: &'static [&'static str]) -> Type {
    Type::Text(Text::OneOf(values))
}

const TEXT: Type = Type::Text(Text::Any);
const NAME: Type = Type::Text(Text::Name);
const NAME_OR_WILDCARD: Type = Type::Text(Text::NameOrWildcard);
const SUBSET: Type = Type::Text(Text::Subset);
const PATH: Type = Type::Text(Text::Path);
const PATTERN: Type = Type::Text(Text::Pattern);
const COUNT: Type = Integer(0, u32::MAX as u64);
const PERCENT: Type = Integer(0, 100);
const PORT: Type = Integer(1, 65_535);
const META: Type = Map(Text::Any, &TEXT);
const PROTOCOL: Type = one_of(&["tcp", "http", "http2", "grpc"]);
const BALANCE: Type = one_of(&["exact_balance"]);

const SERVICE: Field = field("Service", NAME);
const SERVICE_SUBSET: Field = field("ServiceSubset", SUBSET);
const NAMESPACE: Field = field("Namespace", Type::Text(Text::Namespace));
const PARTITION: Field = field("Partition", Unsupported("admin partitions"));
const PEER: Field = field("Peer", NAME);
const SAMENESS_GROUP: Field = field("SamenessGroup", Unsupported("sameness groups"));
const JWT: Field = field("JWT", Unsupported("JWT requirements"));

const MODE: Field = field("Mode", one_of(&["direct", "transparent"]));
const MUTUAL_TLS_MODE: Field = field("MutualTLSMode", one_of(&["strict", "permissive"]));
const GATEWAY_MODE: Type = Object(&[field("Mode", one_of(&["none", "local", "remote"]))]);
const MESH_GATEWAY: Field = inert("MeshGateway", GATEWAY_MODE);
const TRANSPARENT_PROXY: Field =
    inert("TransparentProxy", Object(&[field("OutboundListenerPort", PORT), field("DialedDirectly", Bool)]));
const EXPOSED_PATH: Type = Object(&[
    field("Path", PATH),
    field("LocalPathPort", PORT),
    field("ListenerPort", PORT),
    field("Protocol", one_of(&["http", "http2"])),
    field("ParsedFromCheck", Output),
]);
const EXPOSE: Field = inert("Expose", Object(&[field("Checks", Bool), field("Paths", List(&EXPOSED_PATH))]));
const ENVOY_EXTENSIONS: Field = inert(
    "EnvoyExtensions",
    List(&Object(&[
        field("Name", TEXT),
        field("Required", Bool),
        field("Arguments", Open(&[])),
        field("ConsulVersion", TEXT),
        field("EnvoyVersion", TEXT),
    ])),
);
const FAILOVER_POLICY: Type = Object(&[field("Mode", TEXT), field("Regions", List(&TEXT))]);
const PRIORITIZE_BY_LOCALITY: Field = inert("PrioritizeByLocality", Object(&[field("Mode", TEXT)]));

const PASSIVE_HEALTH_CHECK: Type = Object(&[
    inert("Interval", Duration).in_nanoseconds(),
    field("MaxFailures", COUNT),
    field("EnforcingConsecutive5xx", PERCENT).keep_zero(),
    inert("MaxEjectionPercent", PERCENT).keep_zero(),
    field("BaseEjectionTime", Duration).in_nanoseconds(),
]);
const LIMITS: Type = Object(&[
    field("MaxConnections", COUNT).keep_zero(),
    field("MaxPendingRequests", COUNT).keep_zero(),
    field("MaxConcurrentRequests", COUNT).keep_zero(),
]);
const UPSTREAM: Type = Object(&[
    field("Name", NAME),
    NAMESPACE,
    PARTITION,
    field("Peer", Unsupported("upstreams by peer")),
    field("Protocol", PROTOCOL),
    field("ConnectTimeoutMs", COUNT),
    field("PassiveHealthCheck", PASSIVE_HEALTH_CHECK),
    inert("Limits", LIMITS),
    MESH_GATEWAY.always_in_reply(),
    inert("BalanceOutboundConnections", BALANCE),
    inert("EnvoyListenerJSON", TEXT),
    inert("EnvoyClusterJSON", TEXT),
]);
const RATE_LIMITS: Type = Object(&[field(
    "InstanceLevel",
    Object(&[
        field("RequestsPerSecond", COUNT),
        field("RequestsMaxBurst", COUNT),
        field(
            "Routes",
            List(&Object(&[
                field("PathExact", PATH),
                field("PathPrefix", PATH),
                field("PathRegex", PATTERN),
                field("RequestsPerSecond", COUNT),
                field("RequestsMaxBurst", COUNT),
            ])),
        ),
    ]),
)]);

const SERVICE_DEFAULTS: Type = entry![
    field("Protocol", PROTOCOL).shown(),
    MODE,
    MUTUAL_TLS_MODE,
    field("UpstreamConfig", Object(&[field("Defaults", UPSTREAM), field("Overrides", List(&UPSTREAM))])),
    field("MaxInboundConnections", COUNT),
    field("LocalConnectTimeoutMs", COUNT),
    field("LocalRequestTimeoutMs", COUNT),
    MESH_GATEWAY.shown(),
    EXPOSE.shown(),
    TRANSPARENT_PROXY.always_in_reply(),
    ENVOY_EXTENSIONS,
    inert("ExternalSNI", TEXT),
    inert("Destination", Object(&[field("Addresses", List(&TEXT)), field("Port", PORT)])),
    inert("BalanceInboundConnections", BALANCE),
    inert("RateLimits", RATE_LIMITS),
    inert("MaxRequestHeadersKB", COUNT),
];

const PROXY_DEFAULTS: Type = entry![
    field(
        "Config",
        Open(&[
            field("protocol", PROTOCOL),
            field("max_inbound_connections", COUNT),
            field("local_connect_timeout_ms", COUNT),
            field("local_request_timeout_ms", COUNT).keep_zero(),
            field("local_idle_timeout_ms", COUNT).keep_zero(),
        ]),
    )
    .shown(),
    MODE,
    MUTUAL_TLS_MODE,
    MESH_GATEWAY.shown(),
    EXPOSE.shown(),
    TRANSPARENT_PROXY.always_in_reply(),
    ENVOY_EXTENSIONS,
    PRIORITIZE_BY_LOCALITY,
    inert("FailoverPolicy", FAILOVER_POLICY),
    inert(
        "AccessLogs",
        Object(&[
            field("Enabled", Bool),
            field("DisableListenerLogs", Bool),
            field("Type", one_of(&["file", "stderr", "stdout"])),
            field("Path", TEXT),
            field("JSONFormat", TEXT),
            field("TextFormat", TEXT),
        ]),
    )
    .always_in_reply(),
];

const HEADERS: Type = Map(Text::ModifiedHeader, &Type::Text(Text::HeaderValue));
const HEADER_MODIFIERS: Type =
    Object(&[field("Add", HEADERS), field("Set", HEADERS), field("Remove", List(&Type::Text(Text::ModifiedHeader)))]);
const REQUEST_HEADERS: Field = field("RequestHeaders", HEADER_MODIFIERS);
const RESPONSE_HEADERS: Field = field("ResponseHeaders", HEADER_MODIFIERS);

const PATH_EXACT: Field = field("PathExact", PATH);
const PATH_PREFIX: Field = field("PathPrefix", PATH);
const PATH_REGEX: Field = field("PathRegex", PATTERN);
const METHODS: Field = field("Methods", List(&Type::Text(Text::Method)));
const HEADER: Field = field(
    "Header",
    List(&Object(&[
        field("Name", Type::Text(Text::MatchedHeader)),
        field("Present", Bool),
        field("Exact", TEXT),
        field("Prefix", TEXT),
        field("Suffix", TEXT),
        field("Contains", TEXT),
        field("Regex", PATTERN),
        field("Invert", Bool),
        field("IgnoreCase", Bool),
    ])),
);
const QUERY_PARAM: Field = field(
    "QueryParam",
    List(&Object(&[field("Name", TEXT), field("Present", Bool), field("Exact", TEXT), field("Regex", PATTERN)])),
);
const ROUTE_MATCH: Type =
    Object(&[PATH_EXACT, PATH_PREFIX, PATH_REGEX, field("CaseInsensitive", Bool), METHODS, HEADER, QUERY_PARAM]);
const RETRY_ON: Type = one_of(&[
    "5xx",
    "gateway-error",
    "reset",
    "connect-failure",
    "envoy-ratelimited",
    "retriable-4xx",
    "refused-stream",
    "cancelled",
    "deadline-exceeded",
    "internal",
    "resource-exhausted",
    "unavailable",
]);
const ROUTE_DESTINATION: Type = Object(&[
    SERVICE,
    SERVICE_SUBSET,
    NAMESPACE,
    PARTITION,
    field("PrefixRewrite", PATH),
    field("RequestTimeout", Duration),
    field("IdleTimeout", Duration),
    field("NumRetries", COUNT),
    field("RetryOnConnectFailure", Bool),
    field("RetryOn", List(&RETRY_ON)),
    field("RetryOnStatusCodes", List(&Integer(100, 599))),
    REQUEST_HEADERS,
    RESPONSE_HEADERS,
]);
const ROUTE: Type =
    Object(&[field("Match", Object(&[field("HTTP", ROUTE_MATCH)])), field("Destination", ROUTE_DESTINATION)]);
const SERVICE_ROUTER: Type = entry![field("Routes", List(&ROUTE)).shown()];

const SPLIT: Type = Object(&[
    field("Weight", Weight).shown(),
    SERVICE,
    SERVICE_SUBSET,
    NAMESPACE,
    PARTITION,
    REQUEST_HEADERS,
    RESPONSE_HEADERS,
]);
const SERVICE_SPLITTER: Type = entry![field("Splits", List(&SPLIT))];

const REDIRECT: Type =
    Object(&[SERVICE, SERVICE_SUBSET, NAMESPACE, field("Datacenter", NAME), PARTITION, PEER, SAMENESS_GROUP]);
const FAILOVER: Type = Object(&[
    SERVICE,
    SERVICE_SUBSET,
    NAMESPACE,
    field("Datacenters", List(&NAME)),
    field("Targets", List(&REDIRECT)),
    inert("Policy", FAILOVER_POLICY),
    SAMENESS_GROUP,
]);
const HASH_POLICY: Type = Object(&[
    field("Field", one_of(&["header", "cookie", "query_parameter"])),
    field("FieldValue", TEXT),
    field("SourceIP", Bool),
    field("Terminal", Bool),
    inert(
        "CookieConfig",
        Object(&[field("Session", Bool), field("TTL", Duration).in_nanoseconds(), field("Path", TEXT)]),
    ),
]);
pub(crate) const LOAD_BALANCER: Type = Object(&[
    field("Policy", one_of(&["random", "round_robin", "least_request", "ring_hash", "maglev"])),
    field("HashPolicies", List(&HASH_POLICY)),
    inert("RingHashConfig", Object(&[field("MinimumRingSize", COUNT), field("MaximumRingSize", COUNT)])),
    inert("LeastRequestConfig", Object(&[field("ChoiceCount", COUNT)])),
]);
const SERVICE_RESOLVER: Type = entry![
    field("DefaultSubset", SUBSET),
    field("Subsets", Map(Text::Subset, &Object(&[field("Filter", TEXT), field("OnlyPassing", Bool)]))),
    field("Redirect", REDIRECT),
    field("Failover", Map(Text::NameOrWildcard, &FAILOVER)),
    field("ConnectTimeout", Duration),
    field("RequestTimeout", Duration),
    field("LoadBalancer", LOAD_BALANCER),
    PRIORITIZE_BY_LOCALITY,
];

const ACTION: Field = field("Action", one_of(&["allow", "deny"]));
pub(crate) const PERMISSIONS: Type =
    List(&Object(&[ACTION, field("HTTP", Object(&[PATH_EXACT, PATH_PREFIX, PATH_REGEX, METHODS, HEADER])), JWT]));
const SOURCE: Type = Object(&[
    field("Name", NAME_OR_WILDCARD),
    field("Namespace", NAME_OR_WILDCARD),
    ACTION,
    field("Permissions", PERMISSIONS),
    field("Description", TEXT),
    field("Type", one_of(&["consul"])),
    field("LegacyMeta", META),
    field("Precedence", Output),
    field("LegacyID", Output),
    field("LegacyCreateTime", Output),
    field("LegacyUpdateTime", Output),
    PARTITION,
    PEER,
    SAMENESS_GROUP,
]);
const SERVICE_INTENTIONS: Type = entry![field("Sources", LongList(&SOURCE)), JWT];

const TLS_MIN_VERSION: Field = inert("TLSMinVersion", TEXT);
const TLS_MAX_VERSION: Field = inert("TLSMaxVersion", TEXT);
const CIPHER_SUITES: Field = inert("CipherSuites", List(&TEXT));
/// Not inert: a listener that is meant to have TLS would be served without it.
const SDS: Field = field("SDS", Unsupported("certificates from SDS"));
const GATEWAY_TLS: Type =
    Object(&[field("Enabled", Bool).shown(), TLS_MIN_VERSION, TLS_MAX_VERSION, CIPHER_SUITES, SDS]);
const INGRESS_SERVICE: Type = Object(&[
    field("Name", NAME_OR_WILDCARD),
    NAMESPACE,
    PARTITION,
    field("Hosts", List(&Type::Text(Text::Host))),
    REQUEST_HEADERS,
    RESPONSE_HEADERS,
    field("TLS", Object(&[SDS])),
    inert("MaxConnections", COUNT),
    inert("MaxPendingRequests", COUNT),
    inert("MaxConcurrentRequests", COUNT),
    inert("PassiveHealthCheck", PASSIVE_HEALTH_CHECK),
]);
const LISTENER: Type = Object(&[
    field("Port", PORT),
    field("Protocol", PROTOCOL),
    field("TLS", GATEWAY_TLS),
    field("Services", List(&INGRESS_SERVICE)),
]);
const INGRESS_GATEWAY: Type = entry![
    field("TLS", GATEWAY_TLS),
    field("Listeners", List(&LISTENER)).shown(),
    inert(
        "Defaults",
        Object(&[
            field("MaxConnections", COUNT),
            field("MaxPendingRequests", COUNT),
            field("MaxConcurrentRequests", COUNT),
            field("PassiveHealthCheck", PASSIVE_HEALTH_CHECK),
        ]),
    ),
];

const LINKED_SERVICE: Type = Object(&[
    field("Name", NAME_OR_WILDCARD),
    NAMESPACE,
    PARTITION,
    field("CAFile", TEXT),
    field("CertFile", TEXT),
    field("KeyFile", TEXT),
    field("SNI", Type::Text(Text::ServerName)),
    inert("DisableAutoHostRewrite", Bool),
]);
const TERMINATING_GATEWAY: Type = entry![field("Services", List(&LINKED_SERVICE)).shown()];

const CONSUMER: Type = Object(&[field("Peer", NAME_OR_WILDCARD), PARTITION, SAMENESS_GROUP]);
const EXPORTED_SERVICE: Type =
    Object(&[field("Name", NAME_OR_WILDCARD), NAMESPACE, field("Consumers", List(&CONSUMER))]);
const EXPORTED_SERVICES: Type = entry![field("Services", LongList(&EXPORTED_SERVICE))];

const MESH_TLS: Type = Object(&[TLS_MIN_VERSION, TLS_MAX_VERSION, CIPHER_SUITES]);
const REQUEST_NORMALIZATION: Type = Object(&[
    field("InsecureDisablePathNormalization", Bool),
    field("MergeSlashes", Bool),
    field("PathWithEscapedSlashesAction", TEXT),
    field("HeadersWithUnderscoresAction", TEXT),
]);
const MESH: Type = entry![
    field("AllowEnablingPermissiveMutualTLS", Bool),
    inert("TransparentProxy", Object(&[field("MeshDestinationsOnly", Bool).shown()])),
    inert("ValidateClusters", Bool),
    inert("TLS", Object(&[field("Incoming", MESH_TLS), field("Outgoing", MESH_TLS)])),
    inert(
        "HTTP",
        Object(&[
            field("SanitizeXForwardedClientCert", Bool),
            field("Incoming", Object(&[field("RequestNormalization", REQUEST_NORMALIZATION)])),
        ]),
    ),
    inert("Peering", Object(&[field("PeerThroughMeshGateways", Bool)])),
];

/// The body of `POST /v1/discovery-chain/NAME`.
pub(crate) const CHAIN_REQUEST: Type = Object(&[
    field("OverrideProtocol", PROTOCOL),
    field("OverrideConnectTimeout", Duration),
    inert("OverrideMeshGateway", GATEWAY_MODE),
]);
