//! Rescheduling, disconnection, and periodic and parameterized jobs.

use super::Reader;
use crate::section::{BlockSchema, Section};
use hcl_edit::structure::Block;
use model::{
    DelayFunction, DisconnectPolicy, JobKind, Parameterized, PayloadRule, Periodic, Reconcile, RescheduleOverrides,
    ReschedulePolicy,
};
use std::time::Duration;

pub(crate) const RESCHEDULE: BlockSchema = BlockSchema {
    name: "reschedule",
    keys: &["attempts", "interval", "delay", "delay_function", "max_delay", "unlimited"],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const DISCONNECT: BlockSchema = BlockSchema {
    name: "disconnect",
    keys: &["lost_after", "stop_on_client_after", "replace", "reconcile"],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const PERIODIC: BlockSchema = BlockSchema {
    name: "periodic",
    keys: &["cron", "crons", "enabled", "prohibit_overlap", "time_zone"],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const PARAMETERIZED: BlockSchema = BlockSchema {
    name: "parameterized",
    keys: &["payload", "meta_required", "meta_optional"],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};

impl Reader<'_, '_, '_> {
    /// The block's settings on top of the inherited ones.
    pub(super) fn reschedule(
        &mut self,
        section: &Section<'_>,
        kind: JobKind,
        inherited: ReschedulePolicy,
    ) -> ReschedulePolicy {
        let Some(block) = section.one("reschedule", self.source) else { return inherited };
        let section = self.section(&block.body, &RESCHEDULE);
        let function = section.get("delay_function");
        let known = DelayFunction::ALL.map(|function| (function, function.as_str()));
        let overrides = RescheduleOverrides {
            interval: self.optional_duration(&section, "interval"),
            delay: self.optional_duration(&section, "delay"),
            max_delay: self.optional_duration(&section, "max_delay"),
            attempts: section.get("attempts").map(|at| self.number(Some(at), 0, u64::from(u32::MAX), 0)),
            delay_function: function.map(|at| self.choice(Some(at), inherited.delay_function, &known)),
            unlimited: section.get("unlimited").map(|at| self.flag(Some(at), false)),
        };
        let policy = overrides.apply_to(inherited);
        self.check_rule(&block.ident, "reschedule:", job_validation::reschedule(&policy, kind));
        policy
    }

    /// Reads the `disconnect` block, or the older keys that it replaces.
    pub(super) fn disconnect(&mut self, group: &Section<'_>) -> DisconnectPolicy {
        let default = DisconnectPolicy::default();
        let from_legacy_keys = DisconnectPolicy {
            lost_after: self.duration(group.get("max_client_disconnect"), default.lost_after),
            stop_on_client_after: self.optional_duration(group, "stop_after_client_disconnect"),
            ..default
        };
        let Some(block) = group.one("disconnect", self.source) else { return from_legacy_keys };
        if from_legacy_keys != default {
            self.source.problem(
                &block.ident,
                "`disconnect` cannot be combined with the deprecated keys that it replaces; remove them",
            );
        }
        let section = self.section(&block.body, &DISCONNECT);
        DisconnectPolicy {
            lost_after: self.duration(section.get("lost_after"), default.lost_after),
            stop_on_client_after: self.optional_duration(&section, "stop_on_client_after"),
            replace: self.flag(section.get("replace"), default.replace),
            reconcile: self.choice(
                section.get("reconcile"),
                default.reconcile,
                &Reconcile::ALL.map(|strategy| (strategy, strategy.as_str())),
            ),
        }
    }

    pub(super) fn optional_duration(&mut self, section: &Section<'_>, key: &str) -> Option<Duration> {
        section.get(key).map(|at| self.duration(Some(at), Duration::ZERO))
    }

    pub(super) fn periodic(&mut self, section: &Section<'_>) -> Option<Periodic> {
        let block = section.one("periodic", self.source)?;
        let section = self.section(&block.body, &PERIODIC);
        Some(Periodic {
            enabled: self.flag(section.get("enabled"), true),
            crons: self.crons(block, &section),
            prohibit_overlap: self.flag(section.get("prohibit_overlap"), false),
            time_zone: self.nonempty(section.get("time_zone")).unwrap_or_else(|| "UTC".to_owned()),
        })
    }

    fn crons(&mut self, block: &Block, section: &Section<'_>) -> Vec<String> {
        let mut crons = self.texts(section.get("crons"));
        let one = self.nonempty(section.get("cron"));
        if let Some(at) = section.get("cron")
            && one.is_some()
            && !crons.is_empty()
        {
            self.source.problem(at, "`cron` and `crons` are mutually exclusive");
        }
        crons.extend(one);
        if crons.is_empty() {
            self.source.problem(&block.ident, "`periodic` needs `crons`, for example [\"*/15 * * * *\"]");
        }
        crons
    }

    pub(super) fn parameterized(&mut self, section: &Section<'_>) -> Option<Parameterized> {
        let block = section.one("parameterized", self.source)?;
        let section = self.section(&block.body, &PARAMETERIZED);
        let known = PayloadRule::ALL.map(|rule| (rule, rule.as_str()));
        Some(Parameterized {
            payload: self.choice(section.get("payload"), PayloadRule::Optional, &known),
            meta_required: self.texts(section.get("meta_required")).into_iter().collect(),
            meta_optional: self.texts(section.get("meta_optional")).into_iter().collect(),
        })
    }
}
