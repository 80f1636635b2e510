//! Quotas and their usage under Nomad's routes.

use super::answer::{Answer, HttpError, json, show};
use super::body::Whole;
use super::options::Options;
use super::regions::is_own;
use super::store::cas;
use crate::raft::replica::ServerState;
use axum::extract::{Path, State};
use catalog::Catalog;
use http_util::read_body;
use model::{Command, Quota, QuotaChange, Table};
use serde_json::Value;
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// Usage is derived from allocations.
const USAGE_TABLES: [Table; 2] = [Table::Cluster, Table::Allocs];

pub(super) async fn list(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Cluster], |catalog| {
        let listed = catalog.quotas().filter(|quota| options.admits(&quota.name));
        Ok(listed.map(|quota| shown(quota, &member.region)).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn read(State(member): Shared, Path(name): Path<String>, options: Options) -> Answer {
    show(&member, &options, &[Table::Cluster], |catalog| Ok(shown(find(catalog, &name)?, &member.region))).await
}

pub(super) async fn usages(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &USAGE_TABLES, |catalog| {
        let listed = catalog.quotas().filter(|quota| options.admits(&quota.name));
        Ok(listed.map(|quota| usage_of(catalog, quota)).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn usage(State(member): Shared, Path(name): Path<String>, options: Options) -> Answer {
    show(&member, &options, &USAGE_TABLES, |catalog| Ok(usage_of(catalog, find(catalog, &name)?))).await
}

/// A quota as clients know it, which compare the region with their own description.
fn shown(quota: &Quota, region: &str) -> nomad_api::QuotaSpec {
    let mut spec = nomad_api::QuotaSpec::from(quota);
    spec.limits.iter_mut().flatten().for_each(|limit| limit.region = Some(region.to_owned()));
    spec
}

fn usage_of(catalog: &Catalog, quota: &Quota) -> nomad_api::QuotaUsage {
    nomad_api::QuotaUsage::of(quota, catalog.quota_usage(&quota.name))
}

fn find<'a>(catalog: &'a Catalog, name: &str) -> Result<&'a Arc<Quota>, HttpError> {
    catalog.quota(name).ok_or_else(|| HttpError::not_found("quota not found"))
}

pub(super) async fn set(State(member): Shared, options: Options, body: Whole) -> Answer {
    set_as(&member, &options, read_body(&body)?).await
}

pub(super) async fn set_named(
    State(member): Shared,
    Path(name): Path<String>,
    options: Options,
    body: Whole,
) -> Answer {
    let mut asked: nomad_api::QuotaSpec = read_body(&body)?;
    match asked.name.get_or_insert_with(|| name.clone()) == &name {
        true => set_as(&member, &options, asked).await,
        false => Err(HttpError::bad_request("Name: it is not the name of the request")),
    }
}

async fn set_as(member: &ServerState, options: &Options, asked: nomad_api::QuotaSpec) -> Answer {
    check_region(&member.region, &asked)?;
    let quota = Quota::try_from(asked).map_err(HttpError::bad_request)?;
    change(member, options, QuotaChange::Set(quota)).await
}

/// Refuses limits for other regions, which keep quotas of their own.
fn check_region(own: &str, asked: &nomad_api::QuotaSpec) -> Result<(), HttpError> {
    let mut regions = asked.limits.iter().flatten().filter_map(|limit| limit.region.as_deref());
    match regions.find(|region| !is_own(own, region)) {
        None => Ok(()),
        Some(other) => Err(HttpError::bad_request(format!(
            "Limits: region `{other}` is not this one, `{own}`: leave it out, and apply a quota there, too"
        ))),
    }
}

pub(super) async fn delete(State(member): Shared, Path(name): Path<String>, options: Options) -> Answer {
    change(&member, &options, QuotaChange::Delete { name }).await
}

async fn change(member: &ServerState, options: &Options, change: QuotaChange) -> Answer {
    let index = member.propose(Command::ChangeQuota(change).with_cas(cas(options)?)).await?.index;
    Ok(json(member, options, index, &Value::Null))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_for_this_region_whatever_it_is_called() {
        let mut spec = shown(&Quota::default(), "eu");
        assert_eq!(check_region("eu", &spec), Ok(()));
        let mut check = |region: Option<&str>| {
            spec.limits.iter_mut().flatten().for_each(|limit| limit.region = region.map(str::to_owned));
            check_region("eu", &spec)
        };
        assert_eq!([None, Some(""), Some("global")].map(&mut check), [Ok(()), Ok(()), Ok(())]);
        assert!(check(Some("us")).unwrap_err().text().contains("region `us` is not this one, `eu`"));
    }
}
