//! The schemas of all blocks in job files and volume specifications.

use super::volume;
use crate::section::BlockSchema;
use crate::{dynamic, variables};
use model::service::connect::schema::{self, Field};

const EMPTY: BlockSchema = BlockSchema { name: "", keys: &[], blocks: &[], unsupported: &[], default_only: &[] };

pub(crate) const FILE: BlockSchema =
    BlockSchema { name: "the file", blocks: &["job", "variable", "variables", "locals"], ..EMPTY };
pub(crate) const EXEC_CONFIG: BlockSchema = BlockSchema {
    name: "config",
    keys: &["command", "args", "work_dir", "cap_add", "cap_drop", "cpu_hard_limit", "pids_limit", "ulimit"],
    blocks: &["ulimit"],
    unsupported: &["cgroup_v1_override", "cgroup_v2_override", "denied_envvars", "oom_score_adj", "task_user"],
    default_only: &[("ipc_mode", "private"), ("pid_mode", "private")],
};
pub(crate) const MOUNT_OPTIONS: BlockSchema =
    BlockSchema { name: "mount_options", keys: &["fs_type", "mount_flags"], ..EMPTY };
/// Nodes detect the Vault engine themselves. Variables are always read from the job's namespace.
pub(crate) const SECRET_CONFIG: BlockSchema =
    BlockSchema { name: "secret's config", keys: &["engine"], unsupported: &["namespace"], ..EMPTY };

pub(crate) const SCHEMAS: &[BlockSchema] = &[
    FILE,
    BlockSchema {
        name: "job",
        keys: &[
            "id",
            "name",
            "namespace",
            "region",
            "type",
            "priority",
            "all_at_once",
            "datacenters",
            "node_pool",
            "meta",
        ],
        blocks: &[
            "group",
            "constraint",
            "affinity",
            "spread",
            "meta",
            "update",
            "migrate",
            "reschedule",
            "periodic",
            "parameterized",
            "multiregion",
            "depends_on",
            "disruption",
            "vault",
            "secret",
        ],
        unsupported: &["consul_namespace", "vault_namespace"],
        ..EMPTY
    },
    BlockSchema {
        name: "group",
        keys: &[
            "count",
            "meta",
            "shutdown_delay",
            "max_run_duration",
            "max_client_disconnect",
            "stop_after_client_disconnect",
        ],
        blocks: &[
            "constraint",
            "affinity",
            "spread",
            "task",
            "restart",
            "reschedule",
            "disconnect",
            "ephemeral_disk",
            "network",
            "meta",
            "service",
            "update",
            "migrate",
            "volume",
            "scaling",
            "vault",
            "secret",
            "consul",
        ],
        unsupported: &["prevent_reschedule_on_lost"],
        ..EMPTY
    },
    BlockSchema {
        name: "task",
        keys: &["driver", "user", "kill_timeout", "kill_signal", "shutdown_delay", "leader", "env", "meta"],
        blocks: &[
            "config",
            "constraint",
            "affinity",
            "env",
            "service",
            "resources",
            "restart",
            "lifecycle",
            "artifact",
            "template",
            "identity",
            "vault",
            "volume_mount",
            "dispatch_payload",
            "meta",
            "logs",
            "csi_plugin",
            "consul",
            "action",
            "pre_stop",
            "secret",
            "scaling",
        ],
        unsupported: &["kind", "schedule"],
        ..EMPTY
    },
    EXEC_CONFIG,
    BlockSchema {
        name: "resources",
        keys: &["cpu", "memory", "memory_max", "cores"],
        blocks: &["device", "network"],
        unsupported: &["numa", "secrets"],
        ..EMPTY
    },
    BlockSchema { name: "device", keys: &["count"], blocks: &["constraint", "affinity"], ..EMPTY },
    BlockSchema {
        name: "logs",
        keys: &["max_files", "max_file_size", "disabled", "enabled"],
        unsupported: &["destination"],
        ..EMPTY
    },
    BlockSchema { name: "lifecycle", keys: &["hook", "sidecar"], ..EMPTY },
    BlockSchema { name: "dispatch_payload", keys: &["file"], ..EMPTY },
    BlockSchema {
        name: "csi_plugin",
        keys: &["id", "type", "mount_dir", "stage_publish_base_dir", "health_timeout"],
        ..EMPTY
    },
    BlockSchema { name: "action", keys: &["command", "args"], ..EMPTY },
    BlockSchema { name: "pre_stop", keys: &["command", "args"], ..EMPTY },
    BlockSchema { name: "network", keys: &["mode", "hostname"], blocks: &["port", "dns", "cni"], ..EMPTY },
    BlockSchema {
        name: "port",
        keys: &["static", "to", "host_network"],
        default_only: &[("ignore_collision", "false")],
        ..EMPTY
    },
    BlockSchema { name: "dns", keys: &["servers", "searches", "options"], ..EMPTY },
    BlockSchema { name: "cni", keys: &["args"], blocks: &["args"], ..EMPTY },
    BlockSchema {
        name: "service",
        keys: &[
            "name",
            "tags",
            "port",
            "meta",
            "provider",
            "canary_tags",
            "canary_meta",
            "on_update",
            "address",
            "address_mode",
            "task",
            "tagged_addresses",
            "enable_tag_override",
        ],
        blocks: &["check", "meta", "canary_meta", "weights", "check_restart", "connect", "tagged_addresses"],
        unsupported: &["identity", "kind"],
        default_only: &[("cluster", "default")],
    },
    BlockSchema {
        name: "check",
        keys: &[
            "name",
            "type",
            "path",
            "method",
            "port",
            "interval",
            "timeout",
            "command",
            "args",
            "header",
            "body",
            "protocol",
            "tls_server_name",
            "tls_skip_verify",
            "grpc_service",
            "grpc_use_tls",
            "initial_status",
            "success_before_passing",
            "failures_before_critical",
            "on_update",
            "task",
            "failures_before_warning",
            "address_mode",
            "expose",
        ],
        blocks: &["header", "check_restart"],
        ..EMPTY
    },
    BlockSchema { name: "check_restart", keys: &["limit", "grace", "ignore_warnings"], ..EMPTY },
    BlockSchema { name: "weights", keys: &["passing", "warning"], ..EMPTY },
    BlockSchema {
        name: "connect",
        keys: &["native"],
        blocks: &["gateway", "sidecar_service", "sidecar_task"],
        ..EMPTY
    },
    BlockSchema { name: "sidecar_service", keys: &["port"], blocks: &["proxy"], ..EMPTY },
    // The node's service mesh proxy replaces this task, so keys that would change its program are unsupported.
    BlockSchema {
        name: "sidecar_task",
        unsupported: &["config", "driver", "env", "identity", "meta", "name", "user", "volume_mount"],
        ..EMPTY
    },
    BlockSchema {
        name: "proxy",
        keys: &["config", "local_service_address", "local_service_port"],
        blocks: &["config", "expose", "transparent_proxy", "upstreams"],
        ..EMPTY
    },
    BlockSchema { name: "gateway", blocks: &["ingress", "proxy", "terminating"], unsupported: &["mesh"], ..EMPTY },
    BlockSchema {
        name: "upstreams",
        keys: &[
            "config",
            "destination_name",
            "destination_namespace",
            "datacenter",
            "local_bind_address",
            "local_bind_port",
        ],
        blocks: &["config", "mesh_gateway"],
        unsupported: &["destination_peer", "local_bind_socket_mode", "local_bind_socket_path"],
        default_only: &[("destination_type", "service")],
    },
    BlockSchema { name: "mesh_gateway", default_only: &[("mode", "none")], ..EMPTY },
    BlockSchema {
        name: "constraint",
        keys: &[
            "attribute",
            "operator",
            "value",
            "distinct_property",
            "distinct_hosts",
            "regexp",
            "version",
            "semver",
            "set_contains",
            "set_contains_any",
        ],
        ..EMPTY
    },
    BlockSchema {
        name: "affinity",
        keys: &[
            "attribute",
            "operator",
            "value",
            "weight",
            "regexp",
            "version",
            "semver",
            "set_contains",
            "set_contains_any",
            "set_contains_all",
        ],
        ..EMPTY
    },
    BlockSchema { name: "spread", keys: &["attribute", "weight"], blocks: &["target"], ..EMPTY },
    BlockSchema { name: "target", keys: &["percent"], unsupported: &["value"], ..EMPTY },
    BlockSchema { name: "depends_on", keys: &["job", "group"], ..EMPTY },
    BlockSchema { name: "disruption", keys: &["max_unavailable"], ..EMPTY },
    BlockSchema { name: "restart", keys: &["attempts", "interval", "delay", "mode", "render_templates"], ..EMPTY },
    BlockSchema {
        name: "reschedule",
        keys: &["attempts", "interval", "delay", "delay_function", "max_delay", "unlimited"],
        ..EMPTY
    },
    BlockSchema { name: "disconnect", keys: &["lost_after", "stop_on_client_after", "replace", "reconcile"], ..EMPTY },
    BlockSchema {
        name: "update",
        keys: &[
            "max_parallel",
            "health_check",
            "min_healthy_time",
            "healthy_deadline",
            "progress_deadline",
            "canary",
            "auto_revert",
            "auto_promote",
            "stagger",
            "order",
            "resize",
        ],
        blocks: &["analysis"],
        ..EMPTY
    },
    BlockSchema {
        name: "analysis",
        keys: &[
            "window",
            "min_requests",
            "max_error_rate_increase",
            "max_latency_increase",
            "latency_percentile",
            "latency_margin",
        ],
        ..EMPTY
    },
    BlockSchema {
        name: "migrate",
        keys: &["max_parallel", "health_check", "min_healthy_time", "healthy_deadline"],
        ..EMPTY
    },
    BlockSchema { name: "periodic", keys: &["cron", "crons", "enabled", "prohibit_overlap", "time_zone"], ..EMPTY },
    BlockSchema { name: "parameterized", keys: &["payload", "meta_required", "meta_optional"], ..EMPTY },
    BlockSchema { name: "multiregion", blocks: &["strategy", "takeover", "region"], ..EMPTY },
    BlockSchema { name: "strategy", keys: &["max_parallel", "on_failure"], ..EMPTY },
    BlockSchema { name: "takeover", keys: &["after", "return_after"], ..EMPTY },
    BlockSchema { name: "region", keys: &["count", "datacenters", "node_pool", "meta"], blocks: &["meta"], ..EMPTY },
    BlockSchema {
        name: "scaling",
        keys: &["min", "max", "enabled"],
        blocks: &["policy", "auto"],
        default_only: &[("type", "horizontal")],
        ..EMPTY
    },
    BlockSchema {
        name: "auto",
        keys: &[
            "requests_per_second",
            "requests_in_flight",
            "connections",
            "cpu_percent",
            "memory_percent",
            "scale_down_delay",
            "idle_timeout",
            "wake_timeout",
            "dry_run",
        ],
        blocks: &["schedule"],
        ..EMPTY
    },
    BlockSchema { name: "schedule", keys: &["start", "end", "days", "time_zone", "min"], ..EMPTY },
    BlockSchema { name: "ephemeral_disk", keys: &["size", "sticky", "migrate"], ..EMPTY },
    BlockSchema {
        name: "volume",
        keys: &["type", "source", "read_only", "per_alloc", "access_mode", "sticky"],
        blocks: &["mount_options"],
        default_only: &[("attachment_mode", "file-system")],
        ..EMPTY
    },
    BlockSchema {
        name: "volume_mount",
        keys: &["volume", "destination", "read_only", "propagation_mode"],
        unsupported: &["selinux_label"],
        ..EMPTY
    },
    MOUNT_OPTIONS,
    BlockSchema {
        name: "artifact",
        keys: &["source", "destination", "mode", "options", "headers", "insecure", "chown"],
        blocks: &["options", "headers"],
        ..EMPTY
    },
    BlockSchema {
        name: "template",
        keys: &[
            "source",
            "data",
            "destination",
            "change_mode",
            "change_signal",
            "splay",
            "perms",
            "uid",
            "gid",
            "left_delimiter",
            "right_delimiter",
            "env",
            "once",
            "error_on_missing_key",
        ],
        blocks: &["wait", "change_script"],
        ..EMPTY
    },
    BlockSchema { name: "wait", keys: &["min", "max"], ..EMPTY },
    BlockSchema {
        name: "change_script",
        keys: &["command", "args", "timeout", "fail_on_error"],
        unsupported: &["run_on_first_render"],
        ..EMPTY
    },
    BlockSchema {
        name: "identity",
        keys: &["name", "aud", "ttl", "env", "file", "filepath", "change_mode", "change_signal"],
        unsupported: &["extra_claims", "service_name"],
        ..EMPTY
    },
    BlockSchema {
        name: "vault",
        keys: &[
            "role",
            "policies",
            "namespace",
            "env",
            "disable_file",
            "change_mode",
            "change_signal",
            "allow_token_expiration",
        ],
        default_only: &[("cluster", "default")],
        ..EMPTY
    },
    BlockSchema { name: "secret", keys: &["provider", "path"], blocks: &["config"], unsupported: &["env"], ..EMPTY },
    SECRET_CONFIG,
    // The built-in catalog corresponds to Consul's default cluster, namespace and partition.
    BlockSchema {
        name: "consul",
        default_only: &[("cluster", "default"), ("namespace", "default"), ("partition", "default")],
        ..EMPTY
    },
    variables::VARIABLE,
    variables::VALIDATION,
    dynamic::DYNAMIC,
    volume::VOLUME,
    volume::CAPABILITY,
];

/// The blocks that `model`'s table describes: the block around it, its name, its field in JSON, and its keys.
pub(crate) const MESH_BLOCKS: [(&str, &str, &str, &[Field]); 5] = [
    ("proxy", "expose", "Expose", schema::EXPOSE),
    ("proxy", "transparent_proxy", "TransparentProxy", schema::TRANSPARENT_PROXY),
    ("gateway", "proxy", "Proxy", schema::GATEWAY_PROXY),
    ("gateway", "ingress", "Ingress", schema::INGRESS),
    ("gateway", "terminating", "Terminating", schema::TERMINATING),
];

/// The schema of a block that is not a driver's or a proxy's `config`.
pub(super) fn schema_of(name: &str) -> Option<&'static BlockSchema> {
    SCHEMAS.iter().find(|schema| schema.name == name && name != "config")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::known_keys::known_keys;

    /// The author of a file chooses the keys of these blocks, so they have no schema.
    const FREE_FORM: &str = "args canary_meta content context env header headers locals meta options parameters policy \
                             secrets tagged_addresses ulimit variables";

    /// It occurs only in volume specifications, and the names of the blocks in it are ambiguous without a path.
    const OMITTED: &str = "topology_request";

    /// A block without a schema would be missing from the reference, and its JSON would take any key.
    #[test]
    fn every_block_that_the_parser_accepts_has_one_schema() {
        for outer in SCHEMAS {
            for &block in outer.blocks {
                let is_free_form = FREE_FORM.split_whitespace().any(|name| name == block);
                let is_of_mesh = MESH_BLOCKS.iter().any(|(of, name, ..)| *of == outer.name && *name == block);
                if is_free_form || is_of_mesh || block == OMITTED {
                    continue;
                }
                let schemas = SCHEMAS.iter().filter(|schema| schema.name == block).count();
                assert_eq!(schemas, 1, "`{block}` in `{}`", outer.name);
            }
        }
    }

    /// The test above follows the names of blocks, which lead to none of these.
    #[test]
    fn keys_of_files_and_of_blocks_with_other_names_are_known() {
        let known = known_keys();
        for key in ["job", "a volume's file.plugin_id", "dynamic.for_each", "secret's config.engine"] {
            assert!(known.iter().any(|(name, _)| name == key), "{key}");
        }
    }
}
