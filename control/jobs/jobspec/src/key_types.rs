//! The type of a key's value, by the key's name.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyType {
    Text,
    Bool,
    Integer,
    Duration,
    List,
    /// Texts by name, written as a block or with `=`.
    Map,
}

const BOOLS: &str = "all_at_once allow_token_expiration auto_promote auto_revert chown disable_default_tcp_check disable_file \
    disabled enable_tag_override enabled error_on_missing_key expose fail_on_error grpc_use_tls ignore_collision \
    ignore_warnings insecure leader migrate native no_dns once per_alloc prohibit_overlap read_only render_templates replace \
    resize sidecar sticky tls_skip_verify unlimited envoy_gateway_bind_tagged_addresses envoy_gateway_no_default_bind";
const INTEGERS: &str = "attempts canary cores count cpu disk failures_before_critical failures_before_warning gid iops \
    limit local_bind_port local_service_port max max_file_size max_files max_parallel max_unavailable mbits memory \
    memory_max min passing percent priority size static success_before_passing to uid warning weight";
const DURATIONS: &str = "delay grace health_timeout healthy_deadline interval kill_timeout lost_after max_client_disconnect \
    max_delay max_run_duration min_healthy_time progress_deadline shutdown_delay splay stagger \
    stop_after_client_disconnect stop_on_client_after timeout ttl vault_grace";
const LISTS: &str = "args aud canary_tags crons datacenters meta_optional meta_required mount_flags options policies searches servers tags";
const MAPS: &str = "canary_meta env headers meta tagged_addresses";

/// The type of a key outside a driver's `config` and a scaling `policy`.
pub(crate) fn key_type(block: &str, key: &str) -> KeyType {
    match (block, key) {
        ("wait", "min" | "max") | ("analysis", "window" | "latency_margin") | ("takeover", _) => KeyType::Duration,
        ("auto", "scale_down_delay" | "idle_timeout" | "wake_timeout") => KeyType::Duration,
        ("auto", "dry_run") => KeyType::Bool,
        ("auto", _) => KeyType::Integer,
        ("schedule", "days") => KeyType::List,
        ("analysis", "min_requests" | "latency_percentile") => KeyType::Integer,
        ("identity" | "template" | "vault", "env") | ("identity", "file") => KeyType::Bool,
        ("artifact", "options") | ("cni", "args") => KeyType::Map,
        ("header", _) => KeyType::List,
        _ => {
            let lists = [
                (BOOLS, KeyType::Bool),
                (INTEGERS, KeyType::Integer),
                (DURATIONS, KeyType::Duration),
                (LISTS, KeyType::List),
                (MAPS, KeyType::Map),
            ];
            let found = lists.into_iter().find(|(names, _)| names.split(' ').any(|name| name == key));
            found.map_or(KeyType::Text, |(_, key_type)| key_type)
        }
    }
}

const NEEDED_BY_SERVERS: &str = "access_mode change_mode change_signal delay_function health_check hook method order perms \
    provider reconcile";

/// Whether references in the key's text are resolved at once. `nomad_api` does that for the fields of services.
pub(crate) fn is_needed_by_servers(block: &str, key: &str) -> bool {
    matches!((block, key), ("csi_plugin" | "volume", "type") | ("artifact", "mode"))
        || NEEDED_BY_SERVERS.split_whitespace().any(|name| name == key)
}
