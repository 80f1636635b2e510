//! What a cluster has of a project: its jobs, and a record in a variable of its namespace.

use super::merge::merge;
use super::networks::Networks;
use anyhow::{Context, Result, bail, ensure};
use cli_base::client::{Endpoint, encode, encode_path, is_conflict, is_forbidden};
use cli_base::host::random_bytes;
use compose::{
    ChosenImages, CreatedVolumes, ONE_OFF_META, SERVICE_META, Service, Settings, dns_label, variable_prefix,
};
use model::job::data::IMAGE_VOLUMES;
use nomad_api::replies::JobHealth;
use nomad_api::{
    AllocationListStub, HostVolumeStub, Job, JobListStub, JobRegisterRequest, JobRegisterResponse, JobSubmission,
    VolumeClaim,
};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const RECORD_PATH: &str = "meshctl/compose";
const SAVE_ATTEMPTS_MAX: u32 = 10;
const STOP_TIMEOUT: Duration = Duration::from_secs(600);
const REPLACED_TIMEOUT: Duration = Duration::from_secs(40);
/// Longer than the default grace period.
const STOP_NOTICE_AFTER: Duration = Duration::from_secs(15);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    pub project: String,
    pub salt: String,
    pub created_volumes: CreatedVolumes,
    /// By volume ID, the backup settings that the file last had.
    pub backups: BTreeMap<String, Value>,
    /// By job. A job has a higher rank than those that it depends on.
    pub ranks: BTreeMap<String, usize>,
    /// By service, all that it depends on, directly or not.
    pub dependencies: BTreeMap<String, BTreeSet<String>>,
    /// By service, the dependencies with which it restarts.
    pub restarts_with: BTreeMap<String, BTreeSet<String>>,
    /// The services for whose completion others wait.
    pub one_shots: BTreeSet<String>,
    pub images: ChosenImages,
    /// The services that `stop` has stopped.
    pub stopped: BTreeSet<String>,
    /// See [`Settings::generations`].
    pub generations: BTreeMap<String, u32>,
    /// `None` until somebody has chosen, in a project that is older than the choice.
    pub networks: Option<Networks>,
    /// By the name of a volume, the files that `up` has last copied into it.
    pub copies: BTreeMap<String, BTreeSet<String>>,
    /// By the name of a volume, the digest of those files.
    pub copy_digests: BTreeMap<String, String>,
    /// By service, the same for the files that its job has.
    pub sent_copies: BTreeMap<String, BTreeMap<String, String>>,
    /// The services that have not restarted since a change of a dependency with which they restart.
    pub owed_restarts: BTreeSet<String>,
    /// This record as it was read or last saved. Only the changes since then are saved.
    #[serde(skip)]
    base: Value,
}

impl Record {
    pub fn settings(&self, image_ids: BTreeMap<String, String>) -> Settings {
        Settings {
            salt: Some(self.salt.clone()),
            image_ids,
            images: self.images.clone(),
            generations: self.generations.clone(),
            separates_networks: self.networks.is_some_and(|networks| networks != Networks::Shared),
        }
    }

    /// A volume that has got newer files than the service's job has.
    pub fn outdated_copy_of(&self, service: &str) -> Option<&String> {
        let mut sent = self.sent_copies.get(service)?.iter();
        sent.find(|(volume, digest)| self.copy_digests.get(*volume) != Some(digest)).map(|(volume, _)| volume)
    }

    /// Adds the services that restart with the `named` ones.
    pub fn with_restarting_dependents(&self, named: &[String]) -> Vec<String> {
        let mut all = named.to_vec();
        while let Some((dependent, _)) = self.restarts_with.iter().find(|(dependent, dependencies)| {
            !all.contains(dependent) && all.iter().any(|name| dependencies.contains(name))
        }) {
            all.push(dependent.clone());
        }
        all
    }

    /// Forgets that `up` has created these volumes, so that `down` never deletes them.
    pub fn disown(&mut self, external: &BTreeSet<String>) {
        self.created_volumes.retain(|_, name| !external.contains(name));
    }
}

pub(super) struct Deployed {
    /// For the project's namespace.
    pub endpoint: Endpoint,
    pub name: String,
    /// All jobs of the namespace.
    pub jobs: Vec<JobListStub>,
}

impl Deployed {
    pub fn read(endpoint: &Endpoint, name: &str) -> Result<Self> {
        let namespace = dns_label(name);
        model::namespace::check_name(&namespace).context("invalid project name")?;
        let is_consistent = endpoint.namespace_flag().is_none_or(|given| given == namespace);
        ensure!(is_consistent, "a project's namespace is its name, here `{namespace}`; use -p instead of -namespace");
        let endpoint = endpoint.with_namespace(&namespace);
        Ok(Self {
            jobs: endpoint.get_optional("/v1/jobs?meta=true")?.unwrap_or_default(),
            endpoint,
            name: name.to_owned(),
        })
    }

    /// The project's jobs, with the names of their services.
    pub fn services(&self) -> impl Iterator<Item = (&String, &JobListStub)> {
        self.jobs.iter().filter_map(|job| Some((job.meta.as_ref()?.get(SERVICE_META)?, job)))
    }

    pub fn has_service(&self, wanted: &str) -> bool {
        self.services().any(|(name, _)| name == wanted)
    }

    /// The named services, or all. Each comes after those that it depends on.
    pub fn select(&self, named: &[String]) -> Result<Vec<(&String, &JobListStub)>> {
        for wanted in named {
            let advice = "`meshctl compose up` creates it";
            ensure!(
                self.services().any(|(name, _)| name == wanted),
                "service `{wanted}` not found in the cluster; {advice}"
            );
        }
        let mut selected: Vec<_> =
            self.services().filter(|(name, _)| named.is_empty() || named.contains(name)).collect();
        ensure!(!selected.is_empty(), "project `{}` has no services in the cluster", self.name);
        if selected.len() > 1 {
            // A token that only reads logs needs no order.
            let ranks = match self.record() {
                Err(error) if is_forbidden(&error) => BTreeMap::new(),
                record => record?.ranks,
            };
            selected.sort_by_key(|(_, job)| ranks.get(&job.id));
        }
        Ok(selected)
    }

    /// The jobs of `compose run`.
    pub fn one_offs(&self) -> impl Iterator<Item = &str> {
        let is_one_off = |job: &&JobListStub| job.meta.as_ref().is_some_and(|meta| meta.contains_key(ONE_OFF_META));
        self.jobs.iter().filter(is_one_off).map(|job| job.id.as_str())
    }

    /// The only task of a job; null if there is no such job.
    pub fn task_of(&self, job: &str) -> Result<Value> {
        let job: Value = self.endpoint.get_optional(&job_url(job, ""))?.unwrap_or_default();
        Ok(job["TaskGroups"][0]["Tasks"][0].clone())
    }

    pub fn has_namespace(&self) -> Result<bool> {
        Ok(self.endpoint.get_optional::<IgnoredAny>(&self.namespace_url())?.is_some())
    }

    pub fn ensure_namespace(&self) -> Result<()> {
        if self.has_namespace()? {
            return Ok(());
        }
        let name = dns_label(&self.name);
        let keys = json!({ "Allowed": [format!("{name}/*")] });
        let namespace = json!({ "Name": name, "Description": "Compose project", "Keys": keys });
        let created = self.endpoint.put::<IgnoredAny>(&self.namespace_url(), &namespace);
        created
            .map(drop)
            .context("failed to create the project's namespace; an operator can, with `meshctl namespace apply`")
    }

    fn namespace_url(&self) -> String {
        format!("/v1/namespace/{}", dns_label(&self.name))
    }

    /// A path names its content, so one that exists needs no write.
    pub fn put_variables(&self, service: &Service) -> Result<()> {
        let existing =
            if service.variables.is_empty() { Vec::new() } else { self.variables_of(service.job.id.name())? };
        for (path, items) in service.variables.iter().filter(|(path, _)| !existing.contains(path)) {
            self.put_variable(path, &json!(items))?;
        }
        Ok(())
    }

    pub fn register(&self, service: &Service) -> Result<()> {
        let source = service.job_file.clone();
        let submission = Some(JobSubmission { source, format: "hcl2".to_owned(), ..JobSubmission::default() });
        let request = JobRegisterRequest { job: Some(Job::as_written(&service.job)), submission, ..Default::default() };
        let reply: JobRegisterResponse = self.endpoint.put("/v1/jobs", &request)?;

        // Those about the job itself would name settings that a Compose file does not have.
        let of_job = request.job.iter().flat_map(Job::warnings).collect::<Vec<_>>();
        for warning in reply.warnings.lines().filter(|line| !of_job.iter().any(|known| known == line)) {
            eprintln!("{}: warning: {warning}", service.name);
        }
        Ok(())
    }

    /// Replaces the job's instances that have ended, whatever its `restart` says.
    pub fn revive(&self, job: &str) -> Result<()> {
        let request = json!({ "JobID": job, "EvalOptions": { "ForceReschedule": true } });
        self.endpoint.put::<IgnoredAny>(&job_url(job, "/evaluate"), &request).map(drop)
    }

    /// A new one if there is none.
    pub fn record(&self) -> Result<Record> {
        let Some((stored, _)) = self.stored_record()? else {
            let salt = hex::encode(random_bytes::<16>()?);
            return Ok(Record { project: self.name.clone(), salt, ..Record::default() });
        };
        Ok(Record { base: json!(stored), ..stored })
    }

    /// With the variable's index.
    fn stored_record(&self) -> Result<Option<(Record, u64)>> {
        let Some(variable) = self.endpoint.get_optional::<Value>(&variable_url(RECORD_PATH))? else { return Ok(None) };
        let record: Record = serde_json::from_str(variable["Items"]["json"].as_str().unwrap_or_default())
            .with_context(|| format!("failed to read the variable {RECORD_PATH}"))?;
        ensure!(record.project == self.name, "project `{}` has this namespace; choose a name with -p", record.project);
        Ok(Some((record, variable["ModifyIndex"].as_u64().unwrap_or_default())))
    }

    /// The record with the changes that other commands have saved since it was read, and the index to replace.
    pub fn merged(&self, record: &Record) -> Result<(Record, u64)> {
        let Some((stored, index)) = self.stored_record()? else { return Ok((record.clone(), 0)) };
        let merged = serde_json::from_value(merge(&record.base, &json!(record), &json!(stored)))?;
        Ok((Record { base: record.base.clone(), ..merged }, index))
    }

    pub fn save(&self, record: &mut Record) -> Result<()> {
        for _ in 0..SAVE_ATTEMPTS_MAX {
            let (merged, index) = self.merged(record)?;
            let url = format!("{}?cas={index}", variable_url(RECORD_PATH));
            match self.endpoint.put::<IgnoredAny>(&url, &json!({ "Items": { "json": json!(merged).to_string() } })) {
                Ok(_) => {
                    record.base = json!(record);
                    return Ok(());
                }
                Err(error) if is_conflict(&error) => std::thread::sleep(POLL_INTERVAL),
                Err(error) => return Err(error.context(format!("failed to write the variable {RECORD_PATH}"))),
            }
        }
        bail!("other commands keep changing the project; try again when they have ended")
    }

    pub fn delete_record(&self) -> Result<()> {
        self.endpoint.delete_without_reply(&variable_url(RECORD_PATH))
    }

    pub fn put_variable(&self, path: &str, items: &Value) -> Result<()> {
        let written = self.endpoint.put::<IgnoredAny>(&variable_url(path), &json!({ "Items": items }));
        written.map(drop).with_context(|| format!("failed to write the variable {path}"))
    }

    pub fn variables_of(&self, job: &str) -> Result<Vec<String>> {
        let listed: Vec<Value> = self.endpoint.get(&format!("/v1/vars?prefix={}", encode(&variable_prefix(job))))?;
        Ok(listed.iter().filter_map(|variable| variable["Path"].as_str()).map(str::to_owned).collect())
    }

    /// The jobs that have variables, also if the servers have forgotten them.
    pub fn jobs_with_variables(&self) -> Result<BTreeSet<String>> {
        let listed: Vec<Value> = self.endpoint.get_optional("/v1/vars?prefix=nomad/jobs/")?.unwrap_or_default();
        let job_of =
            |path: &str| Some(path.split('/').nth(2).filter(|job| path.starts_with(&variable_prefix(job)))?.to_owned());
        Ok(listed.iter().filter_map(|variable| job_of(variable["Path"].as_str()?)).collect())
    }

    /// Deletes those that no stored version of the job reads.
    pub fn prune_variables(&self, job: &str) -> Result<()> {
        let paths = self.variables_of(job)?;
        if paths.is_empty() {
            return Ok(());
        }
        let versions = self.endpoint.get_optional::<Value>(&job_url(job, "/versions"))?.unwrap_or_default().to_string();
        let mut unused = paths.iter().filter(|path| !versions.contains(*path));
        unused.try_for_each(|path| self.endpoint.delete_without_reply(&variable_url(path)))
    }

    pub fn volumes(&self) -> Result<Vec<HostVolumeStub>> {
        Ok(self.endpoint.get_optional("/v1/volumes?type=host")?.unwrap_or_default())
    }

    pub fn health(&self, job: &str) -> Result<JobHealth> {
        self.endpoint.get(&format!("/v1/mesh/job/{}/health", encode(job)))
    }

    pub fn allocs(&self, job: &str) -> Result<Vec<AllocationListStub>> {
        Ok(self.endpoint.get_optional(&job_url(job, "/allocations"))?.unwrap_or_default())
    }

    /// Removes the jobs with their variables, and gives up their images' `VOLUME`s.
    pub fn remove(&self, jobs: &[&str]) -> Result<()> {
        self.purge(jobs)?;
        self.release_image_volumes(jobs)?;
        jobs.iter().try_for_each(|job| self.prune_variables(job))
    }

    pub fn release_image_volumes(&self, jobs: &[&str]) -> Result<()> {
        for claim in self.image_volume_claims(jobs)? {
            match self.endpoint.delete::<IgnoredAny>(&format!("/v1/volumes/claim/{}", claim.id)) {
                Err(error) if is_forbidden(&error) => {
                    eprintln!("Warning: the data in the image's VOLUME of `{}` stays: {error:#}", claim.job_id);
                }
                deleted => drop(deleted?),
            }
        }
        Ok(())
    }

    /// Those that the token may see.
    pub fn image_volume_claims(&self, jobs: &[&str]) -> Result<Vec<VolumeClaim>> {
        if jobs.is_empty() {
            return Ok(Vec::new());
        }
        let path = format!("/v1/volumes/claims?volume_name={}", encode(IMAGE_VOLUMES));
        let mut claims: Vec<VolumeClaim> = match self.endpoint.get(&path) {
            Err(error) if is_forbidden(&error) => Vec::new(),
            listed => listed?,
        };
        claims.retain(|claim| jobs.contains(&claim.job_id.as_str()));
        Ok(claims)
    }

    /// Purges the jobs only when their tasks have ended, so that nothing starts on a volume that they still write to.
    pub fn purge(&self, jobs: &[&str]) -> Result<()> {
        self.stop(jobs)?;
        for job in jobs {
            self.endpoint.delete::<IgnoredAny>(&job_url(job, "?purge=true"))?;
        }
        Ok(())
    }

    /// Returns when their tasks have ended.
    pub fn stop(&self, jobs: &[&str]) -> Result<()> {
        for job in jobs {
            self.endpoint.delete::<IgnoredAny>(&job_url(job, "?no_shutdown_delay=true"))?;
        }
        let began = Instant::now();
        for job in jobs {
            let mut has_warned = false;
            while let Some(alloc) = self.allocs(job)?.into_iter().find(is_live) {
                if began.elapsed() > STOP_NOTICE_AFTER && !has_warned {
                    eprintln!("{job}: waiting for {0} to stop it; see `meshctl node status {0}`", alloc.node_name);
                    has_warned = true;
                }
                ensure!(began.elapsed() < STOP_TIMEOUT, "job `{job}` has not stopped; see `meshctl compose ps`");
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// They finish their requests, and may call others for that. One on a node that is away is not waited for long.
    pub fn await_replaced_instances(&self) -> Result<()> {
        let began = Instant::now();
        for (_, job) in self.services() {
            let is_stopping = |alloc: &AllocationListStub| is_live(alloc) && alloc.desired_status != "run";
            while began.elapsed() < REPLACED_TIMEOUT && self.allocs(&job.id)?.iter().any(is_stopping) {
                std::thread::sleep(4 * POLL_INTERVAL);
            }
        }
        Ok(())
    }
}

pub(super) fn is_live(alloc: &AllocationListStub) -> bool {
    matches!(alloc.client_status.as_str(), "pending" | "running")
}

pub(super) fn job_url(job: &str, rest: &str) -> String {
    format!("/v1/job/{}{rest}", encode(job))
}

fn variable_url(path: &str) -> String {
    format!("/v1/var/{}", encode_path(path))
}
