//! Consul's keys.

use crate::compat::rules::{Rule, accepted, ignored, moved, read, refused, renamed};

const TLS_BLOCKS: &str = "tls.defaults tls.https tls.internal_rpc";
const TLS_UP_TO_1_2: &[&str] = &["tls10", "tls11", "tls12", "TLS_AUTO", "TLSv1_0", "TLSv1_1", "TLSv1_2"];

const ENTERPRISE: &str = "it configures Consul Enterprise";
const AUDIT: &str = "the servers keep one audit log for both APIs, which Nomad's or meshctl's files configure";
const FIXED: &str = "meshctl does not need this tuning";
const GOSSIP: &str = "meshctl uses no gossip within a region";
const WAN: &str = "regions are linked with `meshctl region invite`, and set up in the `federation` block";
pub(super) const LINK_REGIONS: &str = "remove the key, then link the datacenters with `meshctl region invite`";
const ENVOY: &str = "the service mesh has a built-in proxy, so Envoy's API is not served";
const CIPHERS: &str = "only AEAD suites with forward secrecy are offered";
const TLS_VERSION: &str = "TLS 1.2 and 1.3 are always accepted: remove the key";
const ACL_CACHE: &str = "changes to tokens, policies and roles apply without this delay";
const KEY_LIST: &str = "`read` on a prefix also allows listing it: check the policies, and remove the key";
const DOWN_POLICY: &str = "without servers, an agent rejects the tokens that it does not know";

#[rustfmt::skip]
pub(in crate::compat) const RULES: &[Rule] = &[
    moved("", "data_dir pid_file log_file log_json log_level log_rotate_bytes log_rotate_duration \
        log_rotate_max_files", ""),
    moved("", "node_id node_meta", "consul_api"),
    renamed("", "node_name", "name"),
    read("", "server bootstrap bootstrap_expect datacenter primary_datacenter leave_on_terminate \
        skip_leave_on_interrupt"),
    accepted("", "disable_update_check disable_anonymous_signature"),
    ignored("", "disable_remote_exec", "`consul exec` is not supported").unless(&["true"]),
    ignored("", "disable_host_node_id", "the node's ID is random unless `node_id` is set").unless(&["true"]),
    ignored("", "auto_reload_config", "files are read again at SIGHUP and `consul reload`").unless(&["false"]),
    ignored("", "enable_debug", "meshctl has no Go profiler"),
    ignored("", "enable_syslog", "logs go to standard error and `log_file`").unless(&["false"]),
    ignored("", "syslog_facility", "logs go to standard error and `log_file`"),
    ignored("", "telemetry", "metrics are not pushed; scrape /v1/agent/metrics?format=prometheus"),
    ignored("", "ui ui_config ui_dir ui_content_path",
        "meshctl serves its own web interface, on the port of Nomad's API"),
    ignored("", "license_path reporting snapshot_agent", ENTERPRISE),
    ignored("", "version version_prerelease version_metadata revision build_date consul ae_interval \
        check_reap_interval check_deregister_interval_min sync_coordinate_interval_min sync_coordinate_rate_target \
        segment_limit segment_name_limit", "it overrides a constant of Consul, for tests"),
    ignored("", "cloud experiments locality", "meshctl has no such feature"),
    ignored("audit", "enabled", AUDIT).unless(&["true"]),
    ignored("audit", "sink rpc_enabled", AUDIT),
    refused("", "partition", "admin partitions are not supported: remove the key").unless(&["default"]),
    refused("", "segment segments", "network segments are not supported: remove the key"),
    refused("", "non_voting_server read_replica", "every server becomes a voter: remove the key").unless(&["false"]),
    refused("", "watches", "run `consul watch` as a service of its own, and remove the key"),

    read("", "bind_addr client_addr advertise_addr advertise_addr_ipv4 serf_lan retry_join start_join"),
    read("addresses", "http https dns"),
    read("ports", "http https dns server serf_lan"),
    moved("unix_sockets", "mode user group", "unix_sockets"),
    ignored("", "advertise_addr_ipv6", "a node's address is IPv4"),
    ignored("addresses", "grpc grpc_tls", ENVOY),
    ignored("ports", "grpc grpc_tls", ENVOY).unless(&["-1", "0"]),
    ignored("ports", "sidecar_min_port sidecar_max_port expose_min_port expose_max_port proxy_min_port proxy_max_port",
        ENVOY),
    ignored("ports", "serf_wan", WAN).unless(&["-1"]),
    ignored("", "retry_interval retry_max", "joining is retried until it succeeds"),
    ignored("", "rejoin_after_leave", "an agent always rejoins its cluster").unless(&["true"]),
    ignored("", "gossip_lan protocol encrypt_verify_incoming encrypt_verify_outgoing disable_keyring_file \
        reconnect_timeout advertise_reconnect_timeout disable_coordinates server_rejoin_age_max", GOSSIP),
    ignored("", "advertise_addr_wan advertise_addr_wan_ipv4 advertise_addr_wan_ipv6 serf_wan gossip_wan \
        reconnect_timeout_wan retry_interval_wan retry_max_wan translate_wan_addrs tagged_addresses \
        primary_gateways_interval", WAN),
    refused("", "retry_join_wan start_join_wan primary_gateways", LINK_REGIONS),
    refused("", "serf_lan_allowed_cidrs serf_wan_allowed_cidrs", "limit the port with a firewall, and remove the key"),
    ignored("", "peering", "clusters are linked with `meshctl region invite`"),

    ignored("", "raft_protocol raft_boltdb raft_logstore raft_prevote_disabled", "meshctl has its own Raft log"),
    ignored("", "raft_snapshot_interval", "a snapshot is taken as soon as `raft_snapshot_threshold` is reached"),
    moved("", "raft_snapshot_threshold raft_trailing_logs", "server"),
    moved("performance", "raft_multiplier", "server"),
    ignored("performance", "leave_drain_time rpc_hold_timeout grpc_keepalive_interval grpc_keepalive_timeout \
        enable_xds_load_balancing", FIXED),
    moved("autopilot", "cleanup_dead_servers last_contact_threshold max_trailing_logs min_quorum \
        server_stabilization_time", "autopilot"),
    ignored("autopilot", "disable_upgrade_migration redundancy_zone_tag upgrade_version_tag", ENTERPRISE),
    ignored("", "cache rpc use_streaming_backend discovery_max_stale default_query_time max_query_time \
        check_update_interval check_output_max_size discard_check_output disable_http_unprintable_char_filter \
        disable_kv_key_validation", FIXED),
    moved("", "session_ttl_min", "server"),

    moved("limits", "http_max_conns_per_client https_handshake_timeout rpc_handshake_timeout", "limits"),
    ignored("limits", "rpc_client_timeout", "a request to the servers ends when its connection fails"),
    ignored("limits", "rpc_max_conns_per_client rpc_rate rpc_max_burst", "an agent has one connection to the servers"),
    refused("limits", "kv_max_value_size txn_max_req_len", "a value may have 512 KiB: remove the key")
        .unless(&["524288"]),
    refused("limits.request_limits", "mode", "requests are not rate-limited: remove the block")
        .unless(&["disabled", "permissive"]),
    ignored("limits", "request_limits", "requests are not rate-limited"),
    renamed("http_config", "response_headers", "consul_api.response_headers"),
    renamed("", "http_api_response_headers", "consul_api.response_headers"),
    refused("http_config", "block_endpoints allow_write_http_from", "restrict the API with ACLs, and remove the key"),
    ignored("http_config", "use_cache max_header_bytes read_timeout read_header_timeout write_timeout idle_timeout",
        FIXED),

    read("", "domain alt_domain recursor recursors"),
    refused("dns_config", "only_passing", "DNS also returns instances with a warning: remove the key")
        .unless(&["false"]),
    moved("dns_config", "service_ttl node_ttl recursor_timeout", "dns"),
    ignored("", "dns_config", "agents answer from their own copy of the catalog, and need no other tuning"),

    read("", "service services check checks enable_script_checks enable_local_script_checks"),
    refused("", "enable_agent_tls_for_checks", "checks present no client certificate: remove the key")
        .unless(&["false"]),

    ignored("", "connect", "the service mesh has a built-in proxy, and takes its `cluster_id` from its own first CA"),
    ignored("", "enable_central_service_config xds enable_xds_load_balancing", ENVOY),
    read("config_entries", "bootstrap"),
    refused("", "default_intention_policy", "create an intention from `*` to `*` instead, and remove the key"),

    read("acl", "enabled"),
    read("", "acl_datacenter"),
    moved("acl", "default_policy enable_token_persistence", "acl.consul"),
    moved("acl.tokens", "initial_management default agent agent_recovery dns", "acl.consul.tokens"),
    renamed("acl.tokens", "master", "acl.consul.tokens.initial_management"),
    renamed("acl.tokens", "agent_master", "acl.consul.tokens.agent_recovery"),
    renamed("acl.tokens", "config_file_service_registration", "consul_api.registration_token"),
    renamed("", "acl_default_policy", "acl.consul.default_policy"),
    renamed("", "acl_master_token", "acl.consul.tokens.initial_management"),
    renamed("", "acl_token", "acl.consul.tokens.default"),
    renamed("", "acl_agent_token", "acl.consul.tokens.agent"),
    renamed("", "acl_agent_master_token", "acl.consul.tokens.agent_recovery"),
    ignored("acl", "token_ttl policy_ttl role_ttl disabled_ttl", ACL_CACHE),
    ignored("", "acl_ttl acl_disabled_ttl", ACL_CACHE),
    ignored("acl", "down_policy", DOWN_POLICY),
    ignored("", "acl_down_policy", DOWN_POLICY),
    ignored("acl", "enable_token_replication", WAN).unless(&["false"]),
    ignored("acl.tokens", "replication", WAN),
    ignored("", "acl_replication_token enable_acl_replication", WAN),
    ignored("acl", "msp_disable_bootstrap", ENTERPRISE),
    ignored("acl.tokens", "managed_service_provider", ENTERPRISE),
    ignored("", "acl_enforce_version_8", "all rules are always enforced").unless(&["true"]),
    refused("acl", "enable_key_list_policy", KEY_LIST).unless(&["false"]),
    refused("", "acl_enable_key_list_policy", KEY_LIST).unless(&["false"]),

    read("", "encrypt ca_file ca_path cert_file key_file verify_incoming verify_incoming_https verify_incoming_rpc \
        verify_outgoing verify_server_hostname"),
    read(TLS_BLOCKS, "ca_file ca_path cert_file key_file verify_incoming verify_outgoing verify_server_hostname"),
    ignored("", "tls_cipher_suites tls_prefer_server_cipher_suites", CIPHERS),
    ignored(TLS_BLOCKS, "tls_cipher_suites", CIPHERS),
    refused("", "tls_min_version", TLS_VERSION).unless(TLS_UP_TO_1_2),
    refused(TLS_BLOCKS, "tls_min_version", TLS_VERSION).unless(TLS_UP_TO_1_2),
    ignored("tls", "grpc", ENVOY),
    ignored("", "server_name", "RPC uses the cluster's own certificates"),
    ignored("", "auto_encrypt", "agents always get their RPC certificates from the servers, after joining with \
        `encrypt`"),
    refused("auto_config", "enabled", "servers distribute no configuration: set `encrypt` and `retry_join` instead")
        .unless(&["false"]),
    ignored("", "auto_config", "servers distribute no configuration"),
];
