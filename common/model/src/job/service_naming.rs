//! Names of services. A name may contain references to values that all allocations of a group share. They are
//! resolved when the job is submitted, because clients dial the name.

use crate::JobId;
use crate::job::environment::{Values, interpolate, meta_variables};

/// The default name of a service, and the values that its name may refer to.
#[derive(Clone, Debug)]
pub struct ServiceNaming {
    default: String,
    values: Values,
}

impl ServiceNaming {
    pub fn of_job(id: &JobId, name: &str, meta: &Values) -> Self {
        let own =
            [("JOB", name), ("NOMAD_JOB_NAME", name), ("NOMAD_JOB_ID", id.name()), ("NOMAD_NAMESPACE", id.namespace())];
        Self { default: name.to_owned(), values: Values::new() }.with(&own, meta)
    }

    pub fn in_group(&self, name: &str, meta: &Values) -> Self {
        let default = format!("{}-{name}", self.default);
        let base = format!("{default}-group");
        let own = [("TASKGROUP", name), ("NOMAD_GROUP_NAME", name), ("TASK", "group"), ("BASE", &base)];
        Self { default, values: self.values.clone() }.with(&own, meta)
    }

    pub fn in_task(&self, name: &str, meta: &Values) -> Self {
        let default = format!("{}-{name}", self.default);
        let own = [("TASK", name), ("NOMAD_TASK_NAME", name), ("BASE", &default)];
        Self { default: default.clone(), values: self.values.clone() }.with(&own, meta)
    }

    fn with(mut self, own: &[(&str, &str)], meta: &Values) -> Self {
        self.values.extend(own.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        self.values.extend(meta.iter().flat_map(meta_variables));
        self
    }

    /// The written name with its references resolved, or the default name.
    pub fn name(&self, written: Option<&str>) -> String {
        written.map_or_else(|| self.default.clone(), |text| interpolate(text, &self.values, &Values::new()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_resolve_job_group_and_task_references() {
        let meta = |value: &str| Values::from([("team".to_owned(), value.to_owned())]);
        let job = ServiceNaming::of_job(&JobId::new("prod", "shop-7"), "shop", &meta("red"));
        let group = job.in_group("web", &Values::new());
        let task = group.in_task("nginx", &meta("blue"));
        for (text, of_group, of_task) in [
            (None, "shop-web", "shop-web-nginx"),
            (Some("${JOB}-${TASKGROUP}-${TASK}"), "shop-web-group", "shop-web-nginx"),
            (Some("${BASE}"), "shop-web-group", "shop-web-nginx"),
            (Some("${NOMAD_JOB_ID}-${NOMAD_NAMESPACE}"), "shop-7-prod", "shop-7-prod"),
            (Some("${NOMAD_GROUP_NAME}-${NOMAD_META_TEAM}"), "web-red", "web-blue"),
            (Some("a-${NOMAD_ALLOC_INDEX}"), "a-${NOMAD_ALLOC_INDEX}", "a-${NOMAD_ALLOC_INDEX}"),
        ] {
            assert_eq!((group.name(text).as_str(), task.name(text).as_str()), (of_group, of_task));
        }
    }
}
