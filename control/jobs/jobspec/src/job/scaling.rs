//! `count` and `scaling` of a group, and `scaling` of a task. The policy for autoscalers is free-form and stored as JSON.

use super::Reader;
use crate::functions::to_json;
use crate::section::{BlockSchema, Section};
use hcl_edit::structure::{Block, Body, Structure};
use model::{Autoscaling, ScaledResource, Scaling, ScalingMetric, ScalingSchedule, TaskScaling};
use serde_json::{Map, Value};

pub(crate) const SCALING: BlockSchema = BlockSchema {
    name: "scaling",
    keys: &["min", "max", "enabled"],
    blocks: &["policy", "auto"],
    unsupported: &[],
    default_only: &[("type", "horizontal")],
};

pub(crate) const AUTO: BlockSchema = BlockSchema {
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
    unsupported: &[],
    default_only: &[],
};

pub(crate) const SCHEDULE: BlockSchema = BlockSchema {
    name: "schedule",
    keys: &["start", "end", "days", "time_zone", "min"],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};

impl Reader<'_, '_, '_> {
    /// The count and scaling of a group. Without `count`, the group starts with the minimum of
    /// `scaling`, and later registrations keep the count that scaling has set.
    pub(super) fn count(&mut self, section: &Section<'_>) -> (u32, Option<Scaling>) {
        let max = u64::from(job_validation::ALLOCS_PER_JOB_MAX);
        let explicit_count = section.get("count");
        let Some(block) = section.one("scaling", self.source) else {
            return (self.number(explicit_count, 0, max, 1), None);
        };
        let inner = self.section(&block.body, &SCALING);
        let count = self.number(explicit_count.or(inner.get("min")), 0, max, 1);
        if inner.get("max").is_none() {
            self.source.problem(&block.ident, "`scaling` needs `max`, the upper limit of the count");
        }
        let policy = inner.one("policy", self.source).map_or_else(Map::new, |policy| self.fields(&policy.body));
        let scaling = Scaling {
            min: self.number(inner.get("min"), 0, max, count),
            max: self.number(inner.get("max"), 0, max, u32::MAX),
            enabled: self.flag(inner.get("enabled"), true),
            policy: Value::Object(policy).to_string(),
            keeps_count: explicit_count.is_none(),
            auto: inner.one("auto", self.source).map(|auto| Box::new(self.autoscaling(auto))),
        };
        let count = if explicit_count.is_none() { scaling.initial_count() } else { count };
        self.check_rule(&block.ident, "scaling:", job_validation::scaling(&scaling, count));
        (count, Some(scaling))
    }

    fn autoscaling(&mut self, block: &Block) -> Autoscaling {
        let section = self.section(&block.body, &AUTO);
        let default = Autoscaling::default();
        let mut auto = Autoscaling {
            schedules: section.all("schedule").filter_map(|block| self.scaling_schedule(block)).collect(),
            scale_down_delay: self.duration(section.get("scale_down_delay"), default.scale_down_delay),
            idle_timeout: self.duration(section.get("idle_timeout"), default.idle_timeout),
            wake_timeout: self.duration(section.get("wake_timeout"), default.wake_timeout),
            dry_run: self.flag(section.get("dry_run"), false),
            ..default
        };
        for metric in ScalingMetric::ALL {
            if let Some(target) = section.get(metric.key()) {
                let (min, max) = Autoscaling::TARGETS.into_inner();
                auto.targets.insert(metric, self.number(Some(target), min.into(), max.into(), min));
            }
        }
        auto
    }

    fn scaling_schedule(&mut self, block: &Block) -> Option<ScalingSchedule> {
        let section = self.section(&block.body, &SCHEDULE);
        if let Some(key) = ["start", "end", "min"].into_iter().find(|key| section.get(key).is_none()) {
            self.source.problem(&block.ident, format!("`schedule` needs `{key}`"));
            return None;
        }
        let start = self.text(section.get("start"))?;
        let end = self.text(section.get("end"))?;
        let days = self.texts(section.get("days"));
        let time_zone = self.nonempty(section.get("time_zone")).unwrap_or_else(|| "UTC".to_owned());
        let min = self.number(section.get("min"), 1, job_validation::ALLOCS_PER_JOB_MAX.into(), 1);
        let schedule = job_validation::scaling_schedule(&start, &end, &days, &time_zone, min);
        self.check_rule(&block.ident, "schedule:", schedule.as_ref().map(drop));
        schedule.ok()
    }

    pub(super) fn task_scaling(&mut self, task: &Section<'_>) -> Vec<TaskScaling> {
        self.check_unique_labels(task.all("scaling"), "scaling");
        task.all("scaling").filter_map(|block| self.resource_scaling(block)).collect()
    }

    fn resource_scaling(&mut self, block: &Block) -> Option<TaskScaling> {
        let section = self.section(&block.body, &SCALING);
        if let Some(auto) = section.one("auto", self.source) {
            self.source.problem(&auto.ident, "`auto` belongs in the `scaling` block of a group");
        }
        let policy = section.one("policy", self.source).map_or_else(Map::new, |policy| self.fields(&policy.body));
        let scaling = TaskScaling {
            resource: self.scaled_resource(block)?,
            min: self.number(section.get("min"), 0, u64::from(u32::MAX), 0),
            max: section.get("max").map(|at| self.number(Some(at), 0, u64::from(u32::MAX), u32::MAX)),
            enabled: self.flag(section.get("enabled"), true),
            policy: Value::Object(policy).to_string(),
        };
        self.check_rule(&block.ident, "scaling:", job_validation::task_scaling(&scaling));
        Some(scaling)
    }

    pub(super) fn scaled_resource(&mut self, block: &Block) -> Option<ScaledResource> {
        let is_label =
            |resource: &ScaledResource| matches!(&*block.labels, [only] if only.as_str() == resource.label());
        let resource = ScaledResource::ALL.into_iter().find(is_label);
        if resource.is_none() {
            self.source.problem(&block.ident, "`scaling` of a task requires the label \"cpu\" or \"mem\"");
        }
        resource
    }

    /// Converts a body to JSON. Blocks become lists, because a name may occur several times, and
    /// each label becomes a map within another list.
    pub(super) fn fields(&mut self, body: &Body) -> Map<String, Value> {
        let mut fields = Map::new();
        for structure in body {
            match structure {
                Structure::Attribute(attribute) => {
                    let value = self.value(&attribute.value).map_or(Value::Null, |value| to_json(&value));
                    fields.insert(attribute.key.as_str().to_owned(), value);
                }
                Structure::Block(block) => {
                    let inner = self.labelled(block);
                    match fields.entry(block.ident.as_str()).or_insert_with(|| Value::Array(Vec::new())) {
                        Value::Array(items) => items.push(inner),
                        _ => self.source.problem(&block.ident, "this name is set both as an attribute and as a block"),
                    }
                }
            }
        }
        fields
    }

    fn labelled(&mut self, block: &Block) -> Value {
        let inner = Value::Object(self.fields(&block.body));
        let within =
            |inner: Value, label: &str| Value::Object(Map::from_iter([(label.to_owned(), vec![inner].into())]));
        block.labels.iter().rev().fold(inner, |inner, label| within(inner, label.as_str()))
    }
}
