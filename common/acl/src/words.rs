//! The words that policies may use, and what each allows. Words for features that this version does not have
//! are accepted and allow nothing.

use crate::scope::Grant;
use Capability::{
    AllocExec, AllocLifecycle, AllocNodeExec, CollectAllocation, DeleteService, DeregisterJob, DispatchJob,
    EvaluateJob, FailDeployment, ForcePeriodicJob, ListJobs, ListVolumes, MountVolume, ParseJob, PauseDeployment,
    PlanJob, PromoteDeployment, ReadFs, ReadJob, ReadLogs, ReadScaling, ReadVolume, RegisterJob, RegisterPlugin,
    RevertJob, ScaleJob, SetAllocHealth, StableJob, WriteVolume,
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
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text),+
                }
            }
        }
    };
}

named!(/// What can be done in a namespace, by the word of Nomad's that allows it.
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
    ForcePeriodicJob = "submit-job",
    PromoteDeployment = "submit-job",
    PauseDeployment = "submit-job",
    FailDeployment = "submit-job",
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
});

named!(/// What rules are about beside namespaces.
Kind {
    Acl = "acl",
    Agent = "agent",
    Event = "event",
    HostVolume = "host_volume",
    Key = "key",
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
    ForcePeriodicJob,
    PromoteDeployment,
    PauseDeployment,
    FailDeployment,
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
    ("host-volume-create", &[]),
    ("host-volume-delete", &[]),
    ("host-volume-read", &[]),
    ("host-volume-register", &[]),
    ("host-volume-write", &[]),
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
    ("tag-job-version", &[]),
    ("unblock-deployment", &[]),
];

/// What each policy word allows in a namespace. Running programs on the node itself (`raw_exec`) and serving
/// volumes affect everybody, so they need capabilities of their own.
const POLICIES: &[(&str, &[&str])] = &[
    ("read", &["list-jobs", "parse-job", "read-job", "csi-list-volume", "csi-read-volume"]),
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
        ],
    ),
    ("scale", &["scale-job", "read-job"]),
];

pub(crate) fn capability(word: &str) -> Option<Grant<Capability>> {
    match word {
        "deny" => Some(Grant::denied()),
        word => find(CAPABILITIES, word).map(Grant::of),
    }
}

pub(crate) fn namespace_policy(word: &str) -> Option<Grant<Capability>> {
    if word == "deny" {
        return Some(Grant::denied());
    }
    let mut grant = Grant::default();
    find(POLICIES, word)?.iter().filter_map(|word| capability(word)).for_each(|part| grant.add(part));
    Some(grant)
}

/// Capability words, each with what it allows.
pub(crate) type Words = &'static [(&'static str, &'static [Verb])];

/// Capability words of the kinds of things that have any.
const THING_CAPABILITIES: &[(Kind, Words)] = &[
    (Kind::HostVolume, &[("mount-readonly", &[Read]), ("mount-readwrite", &[Read, Write])]),
    (Kind::NodePool, &[("read", &[List, Read]), ("write", &[Write]), ("delete", &[Destroy])]),
    (Kind::Variable, &[("list", &[List]), ("read", &[List, Read]), ("write", &[Write]), ("destroy", &[Destroy])]),
];

/// The capability words of a kind. `None` if it has none.
pub(crate) fn thing_capabilities(kind: Kind) -> Option<Words> {
    THING_CAPABILITIES.iter().find(|(known, _)| *known == kind).map(|(_, words)| *words)
}

pub(crate) fn thing_capability(words: Words, word: &str) -> Option<Grant<Verb>> {
    match word {
        "deny" => Some(Grant::denied()),
        word => find(words, word).map(Grant::of),
    }
}

pub(crate) fn thing_policy(word: &str) -> Option<Grant<Verb>> {
    match word {
        "deny" => Some(Grant::denied()),
        "list" => Some(Grant::of(&[List])),
        "read" => Some(Grant::of(&[List, Read])),
        "write" => Some(Grant::of(&[List, Read, Write, Destroy])),
        _ => None,
    }
}

fn find<T: Copy>(words: &[(&str, T)], word: &str) -> Option<T> {
    words.iter().find(|(known, _)| *known == word).map(|(_, meaning)| *meaning)
}
