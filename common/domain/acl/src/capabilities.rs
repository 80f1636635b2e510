//! The policy and capability keywords, and what each allows. Keywords for unsupported features are accepted and allow
//! nothing.

use crate::scope::Grant;
use Capability::{
    AllocExec, AllocLifecycle, AllocNodeExec, BackUpHostVolume, CollectAllocation, CreateHostVolume, DeleteHostVolume,
    DeleteService, DeregisterJob, DispatchJob, EvaluateJob, FailDeployment, ForcePeriodicJob, ListJobs, ListVolumes,
    MountVolume, ParseJob, PauseDeployment, PlanJob, PromoteDeployment, ReadFs, ReadHostVolume, ReadJob, ReadLogs,
    ReadScaling, ReadVolume, RegisterHostVolume, RegisterJob, RegisterPlugin, RevertJob, ScaleJob, SetAllocHealth,
    StableJob, TagJobVersion, UnblockDeployment, WriteVolume,
};
use Verb::{Destroy, List, Read, Write};

macro_rules! named {
    ($(#[$doc:meta])* $name:ident { $($variant:ident = $text:literal),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $($variant),+
        }

        impl $name {
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text),+
                }
            }
        }
    };
}

named!(/// An operation in a namespace, with the name of the Nomad capability that allows it.
Capability {
    ListJobs = "list-jobs",
    ParseJob = "parse-job",
    ReadJob = "read-job",
    RegisterJob = "submit-job",
    PlanJob = "submit-job",
    RevertJob = "submit-job",
    DeregisterJob = "submit-job",
    EvaluateJob = "submit-job",
    StableJob = "submit-job",
    TagJobVersion = "submit-job",
    ForcePeriodicJob = "submit-job",
    PromoteDeployment = "submit-job",
    PauseDeployment = "submit-job",
    FailDeployment = "submit-job",
    UnblockDeployment = "submit-job",
    SetAllocHealth = "submit-job",
    CollectAllocation = "submit-job",
    DeleteService = "submit-job",
    DispatchJob = "dispatch-job",
    ScaleJob = "scale-job",
    ReadScaling = "read-job-scaling",
    ReadLogs = "read-logs",
    ReadFs = "read-fs",
    AllocExec = "alloc-exec",
    AllocNodeExec = "alloc-node-exec",
    AllocLifecycle = "alloc-lifecycle",
    ListVolumes = "csi-list-volume",
    ReadVolume = "csi-read-volume",
    WriteVolume = "csi-write-volume",
    MountVolume = "csi-mount-volume",
    RegisterPlugin = "csi-register-plugin",
    ReadHostVolume = "host-volume-read",
    CreateHostVolume = "host-volume-create",
    RegisterHostVolume = "host-volume-register",
    DeleteHostVolume = "host-volume-delete",
    BackUpHostVolume = "host-volume-backup",
});

named!(/// The kinds of resources that rules apply to, other than namespaces.
Kind {
    Acl = "acl",
    Agent = "agent",
    Event = "event",
    HostVolume = "host_volume",
    Intention = "intentions",
    Key = "key",
    Mesh = "mesh",
    Node = "node",
    NodePool = "node_pool",
    Operator = "operator",
    Plugin = "plugin",
    Query = "query",
    Quota = "quota",
    Service = "service",
    Session = "session",
    Variable = "variables",
});

named!(Verb { List = "list", Read = "read", Write = "write", Destroy = "destroy" });

const SUBMIT: &[Capability] = &[
    RegisterJob,
    PlanJob,
    RevertJob,
    DeregisterJob,
    EvaluateJob,
    StableJob,
    TagJobVersion,
    ForcePeriodicJob,
    PromoteDeployment,
    PauseDeployment,
    FailDeployment,
    UnblockDeployment,
    SetAllocHealth,
    CollectAllocation,
    DeleteService,
    ScaleJob,
];

pub(crate) const CAPABILITIES: &[(&str, &[Capability])] = &[
    ("alloc-exec", &[AllocExec]),
    ("alloc-lifecycle", &[AllocLifecycle]),
    ("alloc-node-exec", &[AllocNodeExec]),
    ("cancel-deployment", &[]),
    ("csi-list-volume", &[ListVolumes]),
    ("csi-mount-volume", &[MountVolume]),
    ("csi-read-volume", &[ReadVolume]),
    ("csi-register-plugin", &[RegisterPlugin]),
    ("csi-write-volume", &[WriteVolume]),
    ("delete-service-registration", &[DeleteService]),
    ("deregister-job", &[DeregisterJob]),
    ("dispatch-job", &[DispatchJob]),
    ("evaluate-job", &[EvaluateJob]),
    ("fail-deployment", &[FailDeployment]),
    ("force-periodic-job", &[ForcePeriodicJob]),
    ("gc-allocation", &[CollectAllocation]),
    ("host-volume-backup", &[ReadHostVolume, BackUpHostVolume]),
    ("host-volume-create", &[ReadHostVolume, CreateHostVolume]),
    ("host-volume-delete", &[DeleteHostVolume]),
    ("host-volume-read", &[ReadHostVolume]),
    ("host-volume-register", &[ReadHostVolume, CreateHostVolume, RegisterHostVolume]),
    ("host-volume-write", &[ReadHostVolume, CreateHostVolume, RegisterHostVolume, DeleteHostVolume]),
    ("list-jobs", &[ListJobs]),
    ("list-scaling-policies", &[ReadScaling]),
    ("parse-job", &[ParseJob]),
    ("pause-allocation", &[]),
    ("pause-deployment", &[PauseDeployment]),
    ("plan-job", &[PlanJob]),
    ("promote-deployment", &[PromoteDeployment]),
    ("purge-job", &[DeregisterJob]),
    ("read-fs", &[ReadFs, ReadLogs]),
    ("read-job", &[ReadJob, ReadScaling]),
    ("read-job-scaling", &[ReadScaling]),
    ("read-logs", &[ReadLogs]),
    ("read-scaling-policy", &[ReadScaling]),
    ("register-job", &[RegisterJob]),
    ("revert-job", &[RevertJob]),
    ("scale-job", &[ScaleJob]),
    ("sentinel-override", &[]),
    ("set-alloc-health-deployment", &[SetAllocHealth]),
    ("stable-job", &[StableJob]),
    ("submit-job", SUBMIT),
    ("submit-recommendation", &[]),
    ("tag-job-version", &[TagJobVersion]),
    ("unblock-deployment", &[UnblockDeployment]),
];

/// The capabilities that each `policy` value grants in a namespace. Running programs on the node itself (`raw_exec`)
/// and serving volumes affect all namespaces, so they must be granted explicitly.
const POLICIES: &[(&str, &[&str])] = &[
    ("read", &["list-jobs", "parse-job", "read-job", "csi-list-volume", "csi-read-volume", "host-volume-read"]),
    (
        "write",
        &[
            "list-jobs",
            "parse-job",
            "read-job",
            "csi-list-volume",
            "csi-read-volume",
            "scale-job",
            "submit-job",
            "dispatch-job",
            "read-logs",
            "read-fs",
            "alloc-exec",
            "alloc-lifecycle",
            "csi-mount-volume",
            "csi-write-volume",
            "host-volume-create",
        ],
    ),
    ("scale", &["scale-job", "read-job"]),
];

pub(crate) fn capability(keyword: &str) -> Option<Grant<Capability>> {
    match keyword {
        "deny" => Some(Grant::denied()),
        keyword => find(CAPABILITIES, keyword).map(Grant::of),
    }
}

pub(crate) fn namespace_policy(keyword: &str) -> Option<Grant<Capability>> {
    if keyword == "deny" {
        return Some(Grant::denied());
    }
    let mut grant = Grant::default();
    for part in find(POLICIES, keyword)?.iter().filter_map(|keyword| capability(keyword)) {
        grant.add(part);
    }
    Some(grant)
}

/// Capability keywords, each with the verbs that it allows.
pub(crate) type VerbsByCapability = &'static [(&'static str, &'static [Verb])];

/// The resource kinds that have a `capabilities` list.
const RESOURCE_CAPABILITIES: &[(Kind, VerbsByCapability)] = &[
    (Kind::HostVolume, &[("mount-readonly", &[Read]), ("mount-readwrite", &[Read, Write])]),
    (Kind::NodePool, &[("read", &[List, Read]), ("write", &[Write]), ("delete", &[Destroy])]),
    (Kind::Variable, &[("list", &[List]), ("read", &[List, Read]), ("write", &[Write]), ("destroy", &[Destroy])]),
];

/// The capability keywords of a resource kind. `None` if it has none.
pub(crate) fn resource_capabilities(kind: Kind) -> Option<VerbsByCapability> {
    RESOURCE_CAPABILITIES.iter().find(|(known, _)| *known == kind).map(|(_, keywords)| *keywords)
}

pub(crate) fn resource_capability(keywords: VerbsByCapability, keyword: &str) -> Option<Grant<Verb>> {
    match keyword {
        "deny" => Some(Grant::denied()),
        keyword => find(keywords, keyword).map(Grant::of),
    }
}

pub(crate) fn resource_policy(keyword: &str) -> Option<Grant<Verb>> {
    match keyword {
        "deny" => Some(Grant::denied()),
        "list" => Some(Grant::of(&[List])),
        "read" => Some(Grant::of(&[List, Read])),
        "write" => Some(Grant::of(&[List, Read, Write, Destroy])),
        _ => None,
    }
}

fn find<T: Copy>(keywords: &[(&str, T)], keyword: &str) -> Option<T> {
    keywords.iter().find(|(known, _)| *known == keyword).map(|(_, value)| *value)
}
