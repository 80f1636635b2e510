//! Nomad's keys that are not native ones.

use crate::compat::rules::{Rule, accepted, ignored, read, refused};

const ENGINES: &str = "plugin.docker.config plugin.podman.config";
const EXEC: &str = "plugin.exec.config plugin.java.config";
const PLUGINS: &str = "plugin.docker plugin.podman plugin.exec plugin.java plugin.raw_exec plugin.qemu";

const ENTERPRISE: &str = "it configures Nomad Enterprise";
const FIXED: &str = "meshctl does not need this tuning";
const PULL_METRICS: &str = "metrics are not pushed; scrape /v1/metrics?format=prometheus";
const ISOLATION: &str =
    "tasks have a fixed isolation, see docs/reference/security.md: check that it suffices, and remove the key";

#[rustfmt::skip]
pub(in crate::compat) const RULES: &[Rule] = &[
    accepted("", "disable_update_check disable_anonymous_signature"),
    ignored("", "consul", "the catalog is built in, and lists servers as `nomad` and agents as `nomad-client`"),
    ignored("", "enable_debug", "meshctl has no Go profiler"),
    ignored("", "enable_syslog", "logs go to standard error and `log_file`").unless(&["false"]),
    ignored("", "syslog_facility log_include_location eventlog", "logs go to standard error and `log_file`"),
    ignored("", "plugin_dir", "the task drivers are built in"),
    ignored("", "reporting", ENTERPRISE),
    ignored("", "rpc", FIXED),
    ignored("", "ui", "the web interface is always served, and has no settings"),
    refused("", "sentinel", "Sentinel policies would not be enforced: remove the block to run without them"),
    refused("", "keyring", "the seal key is kept in the data directory, or in `aws.seal_key_secret`: remove the block"),

    read("addresses ports", "serf"),
    ignored("advertise", "serf", "meshctl uses no gossip within a region"),

    ignored("acl", "token_ttl policy_ttl role_ttl", "changes to tokens, policies and roles apply without this delay"),
    ignored("acl", "replication_token", "linked regions need no token to replicate ACLs"),

    ignored("autopilot", "disable_upgrade_migration enable_custom_upgrades enable_redundancy_zones", ENTERPRISE),

    ignored("limits", "rpc_max_conns_per_client", "an agent has one connection to the servers"),

    accepted("telemetry", "collection_interval"),
    ignored("telemetry", "prometheus_metrics", "Prometheus metrics are always served").unless(&["true"]),
    ignored("telemetry", "statsd_address statsite_address datadog_address datadog_tags \
        circonus_api_app circonus_api_token circonus_api_url circonus_broker_id circonus_broker_select_tag \
        circonus_check_display_name circonus_check_force_metric_activation circonus_check_id \
        circonus_check_instance_id circonus_check_search_tag circonus_check_tags circonus_submission_interval \
        circonus_submission_url", PULL_METRICS),
    ignored("telemetry", "prefix_filter filter_default allowed_metadata_keys_in_metrics \
        include_alloc_metadata_in_metrics \
        in_memory_collection_interval in_memory_retention_period backwards_compatible_metrics disable_tagged_metrics \
        disable_allocation_hook_metrics disable_dispatched_job_summary_metrics disable_quota_utilization_metrics \
        disable_rpc_rate_metrics_labels", "the set of metrics is fixed; filter them in Prometheus"),

    ignored("tls", "rpc verify_server_hostname", "RPC always uses TLS and verifies names").unless(&["true"]),
    ignored("tls", "rpc_upgrade_mode", "RPC always uses TLS"),
    ignored("tls", "tls_cipher_suites tls_prefer_server_cipher_suites",
        "only AEAD suites with forward secrecy are offered"),
    refused("tls", "tls_min_version", "TLS 1.2 and 1.3 are always accepted: remove the key")
        .unless(&["tls10", "tls11", "tls12"]),

    ignored("vault", "task_token_ttl", "the role in Vault sets the TTL"),
    refused("vault", "allow_unauthenticated",
        "Vault's roles decide what a job may read: bind them to its identity, and remove the key")
        .unless(&["true"]),
    refused("vault", "ca_path", "put the certificates into one file, and name it in `ca_file`"),
    refused("vault", "token", "tasks authenticate with workload identities: enable the auth method `jwt-nomad` in \
        Vault"),

    read("server", "encrypt retry_join start_join authoritative_region"),
    read("server.server_join", "start_join"),
    ignored("server server.server_join client.server_join", "retry_interval retry_max",
        "joining is retried until it succeeds"),
    refused("client.server_join", "start_join", "use `retry_join`, as Nomad also requires"),
    ignored("server", "rejoin_after_leave", "a server always rejoins its cluster"),
    ignored("server", "raft_protocol protocol_version raft_boltdb raft_logstore", "meshctl has its own Raft log"),
    ignored("server", "raft_snapshot_interval", "a snapshot is taken as soon as `raft_snapshot_threshold` is reached"),
    ignored("server", "min_heartbeat_ttl failover_heartbeat_ttl max_heartbeats_per_second",
        "nodes are watched by their peers; `heartbeat_grace` delays the replacement of a lost one"),
    ignored("server", "acl_token_gc_threshold csi_plugin_gc_threshold csi_volume_claim_gc_interval \
        csi_volume_claim_gc_threshold deploy_query_rate_limit event_buffer_size plan_rejection_tracker \
        start_timeout", FIXED),
    ignored("server.search", "fuzzy_enabled", "the fuzzy search is always enabled").unless(&["true"]),
    ignored("server.search", "limit_query", "all objects are searched"),
    ignored("server", "root_key_gc_interval root_key_gc_threshold root_key_rotation_threshold",
        "keys are rotated with `meshctl operator keyring rotate`"),
    ignored("server", "job_max_source_size job_tracked_versions", "the history of jobs has fixed limits"),
    ignored("server", "enable_event_broker", "the event stream is always enabled").unless(&["true"]),
    ignored("server", "license_path redundancy_zone upgrade_version", ENTERPRISE),
    refused("server.client_introduction", "enforcement",
        "set no `encrypt` and no `tls.rpc`, so that nodes need a join token")
        .unless(&["none", "warn"]),
    ignored("server", "client_introduction", "nodes always need a secret to join"),
    refused("server", "job_default_priority", "set `priority` in the jobs, and remove the key").unless(&["50"]),
    refused("server", "job_max_priority", "priorities range from 1 to 100: remove the key").unless(&["100"]),
    refused("server", "job_max_count", "limit jobs with a quota, and remove the key").unless(&["0", "50000"]),
    refused("server", "non_voting_server", "every server becomes a voter: remove the key").unless(&["false"]),

    ignored("client", "alloc_mounts_dir", "mounts are below the directories of allocations"),
    ignored("client", "bridge_network_name bridge_network_hairpin_mode", "allocation networks are routed, not bridged"),
    ignored("client", "bridge_network_subnet bridge_network_subnet_ipv6",
        "allocations get their addresses from `server.alloc_range`"),
    ignored("client", "cgroup_parent", "tasks run in meshctl's own cgroup"),
    ignored("client", "client_min_port client_max_port network_speed cpu_disable_dmidecode fingerprint", FIXED),
    accepted("client", "gc_parallel_destroys"),
    ignored("client", "gc_volumes_on_node_gc", "the volumes of a removed node stay until `volume delete -force`")
        .unless(&["false"]),
    ignored("client", "no_host_uuid", "the node's ID is random; set `client.node_id` to choose one").unless(&["true"]),
    ignored("client", "users", "tasks get no dynamic users"),
    refused("client", "bind_wildcard_default_host_network",
        "ports are open at all addresses of the uplink: remove the key")
        .unless(&["true"]),
    refused("client", "chroot_env", ISOLATION),
    refused("client", "default_ineligible", "remove the key, and use `node eligibility -disable`").unless(&["false"]),
    refused("client", "disk_total_mb disk_free_mb", "the size is detected: use `reserved.disk` to offer less"),
    refused("client", "node_max_allocs", "limit the node with `reserved`, and remove the key").unless(&["0"]),
    refused("client", "nomad_service_discovery", "every node runs services of both providers: remove the key")
        .unless(&["true"]),
    refused("client", "preferred_address_family", "a node's address is IPv4: remove the key").unless(&["ipv4"]),
    refused("client", "reservable_cores", "name the other cores in `reserved.cores` instead"),
    ignored("client.reserved", "iops", "Nomad ignores it too"),

    ignored("client.artifact", "hg_timeout", "Mercurial is not supported"),
    ignored("client.artifact", "disable_artifact_inspection disable_filesystem_isolation \
        filesystem_isolation_extra_paths",
        "downloads are always confined to the task's directory"),
    refused("client.artifact", "set_environment_variables",
        "see docs/reference/artifacts.md for credentials, and remove the key"),

    read("client.template", "function_denylist function_blacklist"),
    refused("client.template", "disable_file_sandbox",
        "templates read only their task's files: give tasks the others with `artifact` or a volume, and remove the key")
        .unless(&["false"]),
    ignored("client.template", "wait_bounds max_stale block_query_wait consul_retry nomad_retry vault_retry \
        use_client_consul_token", "templates use the agent's own copy of the data, and retry until they succeed"),

    read("client.options", "driver.raw_exec.enable driver.allowlist driver.whitelist driver.denylist driver.blacklist \
        docker.auth.config docker.auth.helper docker.caps.allowlist docker.caps.whitelist docker.cleanup.image \
        docker.cleanup.image.delay docker.endpoint docker.privileged.enabled docker.volumes.enabled \
        docker.volumes.selinuxlabel"),
    ignored("client.options", "fingerprint.allowlist fingerprint.whitelist fingerprint.denylist fingerprint.blacklist \
        fingerprint.network.disallow_link_local",
        "a cloud's metadata service is only asked if `client.cloud` names it"),
    ignored("client.options", "env.denylist env.blacklist", "tasks never inherit the agent's environment"),
    ignored("client.options", "driver.raw_exec.no_cgroups", "tasks run in a cgroup wherever the agent can create one"),
    ignored("client.options", "docker.cleanup.container", "containers of finished tasks are always removed")
        .unless(&["true"]),
    refused("client.options", "user.denylist user.blacklist user.checked_drivers", ISOLATION),
    refused("client.options", "docker.tls.cert docker.tls.key docker.tls.ca", "only a local engine is supported"),

    ignored(PLUGINS, "args", "the task drivers are built in"),
    read("plugin.docker.config.volumes plugin.podman.config.volumes", "selinuxlabel"),
    ignored("plugin.docker.config.gc plugin.podman.config.gc", "container dangling_containers",
        "containers of finished tasks are always removed").unless(&["true"]),
    ignored(ENGINES, "infra_image infra_image_pull_timeout", "allocation networks need no pause container"),
    ignored(ENGINES, "pull_activity_timeout", "`image_pull_timeout` limits the whole pull"),
    ignored(ENGINES, "client_http_timeout container_exists_attempts oom_score_adj recover_stopped nvidia_runtime \
        windows_allow_insecure_container_admin", FIXED),
    ignored(ENGINES, "disable_log_collection", "logs are always collected").unless(&["false"]),
    refused(ENGINES, "allowed_modes", "sharing the node's namespaces requires `allow_privileged`: remove the key"),
    refused(ENGINES, "dns_servers logging", "set it in the tasks, and remove the key"),
    refused(ENGINES, "socket tls", "only one local engine is supported: name it in `endpoint`"),
    ignored(EXEC, "no_pivot_root", "tasks always get their own root").unless(&["false"]),
    refused(EXEC, "default_pid_mode default_ipc_mode", "tasks get private namespaces: remove the key")
        .unless(&["private"]),
    refused("plugin.exec.config plugin.raw_exec.config", "denied_host_uids denied_host_gids", ISOLATION),
    ignored("plugin.raw_exec.config", "no_cgroups", "tasks run in a cgroup wherever the agent can create one")
        .unless(&["false"]),
    ignored("plugin.raw_exec.config", "denied_envvars", "tasks never inherit the agent's environment"),
    refused("plugin.qemu.config", "args_allowlist emulators_allowlist image_paths", ISOLATION),
];
