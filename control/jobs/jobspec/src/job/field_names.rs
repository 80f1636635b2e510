//! The names that keys and blocks have in Nomad's JSON.

use super::schemas::schema_of;

/// Keys and blocks whose field is not their name in PascalCase: the block that has them (empty: any), name and field.
const FIELDS: [(&str, &str, &str); 53] = [
    ("", "id", "ID"),
    ("", "port", "PortLabel"),
    ("", "task", "TaskName"),
    ("affinity", "attribute", "LTarget"),
    ("affinity", "operator", "Operand"),
    ("affinity", "value", "RTarget"),
    ("artifact", "destination", "RelativeDest"),
    ("artifact", "headers", "GetterHeaders"),
    ("artifact", "insecure", "GetterInsecure"),
    ("artifact", "mode", "GetterMode"),
    ("artifact", "options", "GetterOptions"),
    ("artifact", "source", "GetterSource"),
    ("auto", "cpu_percent", "CPUPercent"),
    ("check", "grpc_service", "GRPCService"),
    ("check", "grpc_use_tls", "GRPCUseTLS"),
    ("check", "tls_server_name", "TLSServerName"),
    ("check", "tls_skip_verify", "TLSSkipVerify"),
    ("constraint", "attribute", "LTarget"),
    ("constraint", "operator", "Operand"),
    ("constraint", "value", "RTarget"),
    ("ephemeral_disk", "size", "SizeMB"),
    ("group", "reschedule", "ReschedulePolicy"),
    ("", "restart", "RestartPolicy"),
    ("", "logs", "LogConfig"),
    ("identity", "aud", "Audience"),
    ("identity", "ttl", "TTL"),
    ("job", "parameterized", "ParameterizedJob"),
    ("job", "ui", "UI"),
    ("logs", "max_file_size", "MaxFileSizeMB"),
    ("mount_options", "fs_type", "FSType"),
    ("network", "cidr", "CIDR"),
    ("network", "cni", "CNI"),
    ("network", "dns", "DNS"),
    ("network", "ip", "IP"),
    ("network", "mbits", "MBits"),
    ("periodic", "cron", "Spec"),
    ("periodic", "crons", "Specs"),
    ("port", "static", "Value"),
    ("resources", "cpu", "CPU"),
    ("resources", "disk", "DiskMB"),
    ("resources", "iops", "IOPS"),
    ("resources", "memory", "MemoryMB"),
    ("resources", "memory_max", "MemoryMaxMB"),
    ("sidecar_service", "disable_default_tcp_check", "DisableDefaultTCPCheck"),
    ("sidecar_service", "port", "Port"),
    ("task", "csi_plugin", "CSIPluginConfig"),
    ("template", "data", "EmbeddedTmpl"),
    ("template", "destination", "DestPath"),
    ("template", "env", "Envvars"),
    ("template", "error_on_missing_key", "ErrMissingKey"),
    ("template", "left_delimiter", "LeftDelim"),
    ("template", "right_delimiter", "RightDelim"),
    ("template", "source", "SourcePath"),
];

/// Blocks that may repeat: name, the field with their list, and the field for their label if they have one.
const REPEATED: [(&str, &str, &str); 19] = [
    ("action", "Actions", "Name"),
    ("affinity", "Affinities", ""),
    ("artifact", "Artifacts", ""),
    ("check", "Checks", ""),
    ("constraint", "Constraints", ""),
    ("depends_on", "DependsOn", ""),
    ("device", "Devices", "Name"),
    ("group", "TaskGroups", "Name"),
    ("network", "Networks", ""),
    ("region", "Regions", "Name"),
    ("schedule", "Schedules", ""),
    ("secret", "Secrets", "Name"),
    ("service", "Services", ""),
    ("spread", "Spreads", ""),
    ("target", "SpreadTarget", "Value"),
    ("task", "Tasks", "Name"),
    ("template", "Templates", ""),
    ("upstreams", "Upstreams", ""),
    ("volume_mount", "VolumeMounts", ""),
];

/// For a block that may repeat: the field with the list, and the field for its label; empty if it has none.
pub(super) fn repeated(name: &str) -> Option<(&'static str, &'static str)> {
    REPEATED.iter().find(|(known, ..)| *known == name).map(|(_, list, label)| (*list, *label))
}

/// The key or the block that a field comes from.
pub(super) fn key_of(block: &str, json_field: &str) -> Option<&'static str> {
    let schema = schema_of(block)?;
    let is_source =
        |name: &&str| field(block, name) == json_field || repeated(name).is_some_and(|(list, _)| list == json_field);
    schema.keys.iter().chain(schema.blocks).copied().find(is_source)
}

/// The JSON field for a key or a single block.
pub(super) fn field(block: &str, name: &str) -> String {
    for owner in [block, ""] {
        if let Some((.., field)) = FIELDS.iter().find(|(of, known, _)| *of == owner && *known == name) {
            return (*field).to_owned();
        }
    }
    let mut pascal_case = String::new();
    for word in name.split('_') {
        let mut letters = word.chars();
        let Some(first) = letters.next() else { continue };
        pascal_case.extend(first.to_uppercase());
        pascal_case.extend(letters);
    }
    pascal_case
}
