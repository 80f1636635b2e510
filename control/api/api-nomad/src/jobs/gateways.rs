//! The config entries that a job's `gateway` blocks stand for. As in Nomad, they are written when the job is registered,
//! and stay when it stops.

use api_core::config_entries;
use api_core::response::HttpError;
use catalog::Catalog;
use mesh_config::Entry;
use model::{Job, TaskGroup};
use serde_json::{Value, json};

/// The job's entries, if they fit those of the cluster. They are in the job's namespace, and so are their services.
pub(super) fn entries(catalog: &Catalog, job: &Job) -> Result<Vec<Entry>, HttpError> {
    let mut gateways = job.groups.iter().flat_map(TaskGroup::gateways).peekable();
    if gateways.peek().is_none() {
        return Ok(Vec::new());
    }

    // Add each entry to a copy of the cluster's, so that it is validated against those and the job's earlier ones.
    let mut all = config_entries::load(catalog);
    let mut own = Vec::<Entry>::new();
    for (service, gateway) in gateways {
        let invalid = |reason: String| HttpError::bad_request(format!("gateway `{}`: {reason}", service.name));
        let mut fields = nomad_api::block_to_json(&gateway.entry);
        fields.insert("Kind".to_owned(), json!(gateway.kind.consul_kind()));
        fields.insert("Name".to_owned(), json!(service.name));
        fields.insert("Meta".to_owned(), json!({ "external-source": "nomad" }));
        let read = || {
            Entry::from_value(Value::Object(fields.clone()), Some(job.id.namespace()))
                .map_err(|error| invalid(error.to_string()))
        };

        let entry = read()?;
        if own.iter().any(|other| other.key() == entry.key() && other.stored() != entry.stored()) {
            return Err(invalid("two groups define it differently; give each its own name".to_owned()));
        }
        all = all.with(read()?).map_err(|error| invalid(error.to_string()))?;
        own.push(entry);
    }
    Ok(own)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::{CatalogImage, features};
    use model::ServiceProvider;

    const JOB: &str = include_str!("mesh_blocks.nomad.hcl");

    fn parsed(text: &str) -> Job {
        let job = jobspec::parse_hcl_with("test.hcl", text, &jobspec::Inputs::default()).unwrap().job;
        Job { source: None, ..job }
    }

    #[test]
    fn connect_blocks_survive_json_and_the_log() {
        let mut job = parsed(JOB);
        features::adapt_job(&mut job, ServiceProvider::Nomad);
        let json: nomad_api::Job = serde_json::from_value(json!(nomad_api::Job::from(&job))).unwrap();
        assert_eq!(json.warnings().len(), 3, "{:?}", json.warnings());
        let mut read = Job::try_from(json).unwrap();
        features::adapt_job(&mut read, ServiceProvider::Nomad);
        assert_eq!(read, job);
        let eval = super::super::new_job_eval(&job, cluster_state::EvalTrigger::JobRegister, None);
        let command = cluster_state::Command::RegisterJob { job: Box::new(job), eval, enforce_index: None };
        let entry = cluster_state::Envelope {
            proposed_at: model::Timestamp(1),
            feature_level: command.feature_level(),
            command,
        };
        assert_eq!(wire::command::decode(&wire::command::encode(&entry)).unwrap(), entry);
    }

    #[test]
    fn a_plan_shows_what_changes_in_them() {
        let json = |text: &str| nomad_api::Job::from(&parsed(text));
        for (old, new) in [("billing.example", "other.example"), ("/metrics", "/stats"), ("= 1500", "= 2500")] {
            let diff = json!(nomad_api::diff_jobs(Some(&json(JOB)), &json(&JOB.replace(old, new)))).to_string();
            assert!(diff.contains(&format!("\"New\":\"{}\"", new.trim_start_matches("= "))), "{new} in {diff}");
        }
    }

    #[test]
    fn gateways_become_entries_in_the_jobs_namespace() {
        let catalog = Catalog::from_image(CatalogImage::default());
        let all = entries(&catalog, &parsed(JOB)).unwrap().into_iter();
        let all = all.fold(mesh_config::ConfigEntries::default(), |all, entry| all.with(entry).unwrap());
        let listener = &all.ingress_gateway("edge@blue").unwrap().listeners[0];
        assert_eq!((listener.port, listener.tls, listener.services[0].service.as_str()), (8080, true, "web@blue"));
        let linked = all.terminating_gateway("exit@blue").unwrap().link("billing@blue").unwrap();
        assert_eq!(linked.sni.as_deref(), Some("billing.example"));
        let error = entries(&catalog, &parsed(&JOB.replace("protocol = \"tcp\"", "protocol = \"udp\""))).unwrap_err();
        assert!(error.text().starts_with("gateway `edge`: "), "{error:?}");
    }
}
