//! The values that all allocations of a group share: names, `meta` and a task's `env`. References to them are resolved
//! when a job is submitted, wherever the servers need the result, as for the name of a service or the label of a port.

use model::interpolation::{Values, interpolate, meta_variables};
use model::{JobId, Parameterized};

/// Longer values cannot be part of a valid name or number. Leaving them out bounds what a job can expand to.
const VALUE_BYTES_MAX: usize = 256;

#[derive(Clone, Debug, Default)]
pub struct SharedValues {
    /// The name of a service that has none.
    default_service_name: String,
    values: Values,
}

impl SharedValues {
    /// The shared values of a job. Meta that a dispatch may set is left out, so that the nodes resolve it.
    pub fn of_job(id: &JobId, name: &str, meta: &Values, parameterized: Option<&Parameterized>) -> Self {
        let is_parameter = |key: &String| {
            parameterized.is_some_and(|rule| rule.meta_required.contains(key) || rule.meta_optional.contains(key))
        };
        let own =
            [("JOB", name), ("NOMAD_JOB_NAME", name), ("NOMAD_JOB_ID", id.name()), ("NOMAD_NAMESPACE", id.namespace())];
        let meta = meta.iter().filter(|(key, _)| !is_parameter(key));
        Self::default().with(name.to_owned(), &own, meta.flat_map(meta_variables))
    }

    pub fn in_group(&self, name: &str, meta: &Values) -> Self {
        let default = format!("{}-{name}", self.default_service_name);
        let base = format!("{default}-group");
        let own = [("TASKGROUP", name), ("NOMAD_GROUP_NAME", name), ("TASK", "group"), ("BASE", &base)];
        self.clone().with(default, &own, meta.iter().flat_map(meta_variables))
    }

    pub fn in_task(&self, name: &str, meta: &Values, env: &Values) -> Self {
        let default = format!("{}-{name}", self.default_service_name);
        let own = [("TASK", name), ("NOMAD_TASK_NAME", name), ("BASE", &default)];
        let shared = self.clone().with(default.clone(), &own, meta.iter().flat_map(meta_variables));
        let env: Vec<_> = env.iter().filter(|(key, _)| !shared.values.contains_key(*key)).collect();
        shared.with(default, &[], env.into_iter().map(|(key, value)| (key.clone(), value.clone())))
    }

    /// Replaces the references to shared values, and leaves all others.
    pub fn resolve(&self, text: &str) -> String {
        interpolate(text, &self.values, &Values::new())
    }

    /// The written name of a service with its references resolved, or the default name.
    pub fn service_name(&self, written: Option<&str>) -> String {
        written
            .filter(|text| !text.is_empty())
            .map_or_else(|| self.default_service_name.clone(), |text| self.resolve(text))
    }

    fn with(mut self, default: String, own: &[(&str, &str)], more: impl Iterator<Item = (String, String)>) -> Self {
        self.default_service_name = default;
        for (key, value) in own {
            self.values.insert((*key).to_owned(), (*value).to_owned());
        }
        // All of `more` is resolved before any of it is stored, so its values do not see each other.
        let resolved: Vec<_> = more.map(|(key, text)| (key, self.resolve_within_limit(&text))).collect();
        for (key, value) in resolved {
            match value {
                Some(value) => self.values.insert(key, value),
                None => self.values.remove(&key),
            };
        }
        self
    }

    fn resolve_within_limit(&self, text: &str) -> Option<String> {
        if text.len() > VALUE_BYTES_MAX {
            return None;
        }
        let resolved = self.resolve(text);
        (resolved.len() <= VALUE_BYTES_MAX).then_some(resolved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::PayloadRule;

    fn one(key: &str, value: &str) -> Values {
        Values::from([(key.to_owned(), value.to_owned())])
    }

    #[test]
    fn names_resolve_job_group_and_task_references() {
        let job = SharedValues::of_job(&JobId::new("prod", "shop-7"), "shop", &one("team", "red"), None);
        let group = job.in_group("web", &one("tier", "${NOMAD_GROUP_NAME}-${meta.rack}"));
        let task = group.in_task("nginx", &one("team", "blue"), &one("ROLE", "${NOMAD_META_team}-edge"));
        for (text, of_group, of_task) in [
            (None, "shop-web", "shop-web-nginx"),
            (Some("${JOB}-${TASKGROUP}-${TASK}"), "shop-web-group", "shop-web-nginx"),
            (Some("${BASE}"), "shop-web-group", "shop-web-nginx"),
            (Some("${NOMAD_JOB_ID}-${NOMAD_NAMESPACE}"), "shop-7-prod", "shop-7-prod"),
            (Some("${NOMAD_GROUP_NAME}-${NOMAD_META_TEAM}"), "web-red", "web-blue"),
            (Some("${ROLE}"), "${ROLE}", "blue-edge"),
            (Some("${NOMAD_META_tier}"), "web-${meta.rack}", "web-${meta.rack}"),
            (Some("a-${NOMAD_ALLOC_INDEX}"), "a-${NOMAD_ALLOC_INDEX}", "a-${NOMAD_ALLOC_INDEX}"),
        ] {
            assert_eq!((group.service_name(text).as_str(), task.service_name(text).as_str()), (of_group, of_task));
        }
    }

    #[test]
    fn parameters_and_long_values_are_left_to_the_nodes() {
        let rule = Parameterized {
            payload: PayloadRule::Optional,
            meta_required: Default::default(),
            meta_optional: ["a".to_owned()].into(),
        };
        let id = JobId::in_default("etl");
        assert_eq!(
            SharedValues::of_job(&id, "etl", &one("a", "1"), Some(&rule)).resolve("${NOMAD_META_a}"),
            "${NOMAD_META_a}"
        );
        let overridden =
            SharedValues::of_job(&id, "etl", &one("a", "1"), None).in_group("g", &one("a", &"x".repeat(300)));
        assert_eq!(overridden.resolve("${NOMAD_META_a}"), "${NOMAD_META_a}");
    }
}
