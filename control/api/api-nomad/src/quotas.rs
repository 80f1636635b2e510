//! Quotas and their usage under Nomad's routes.

use api_core::federation::is_local_region;
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::{QueryOptions, cas};
use api_core::response::{ApiResult, HttpError, blocking_query, json_response};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::{Command, Quota, QuotaChange, Table};
use http_util::read_body;
use serde_json::Value;
use server::ServerState;
use std::sync::Arc;

/// Usage is derived from allocations.
const USAGE_TABLES: [Table; 2] = [Table::Cluster, Table::Allocs];

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        let listed = catalog.namespaces().quotas().filter(|quota| options.matches_prefix(&quota.name));
        Ok(listed.map(|quota| to_spec(quota, state.region())).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Cluster], |catalog| Ok(to_spec(find(catalog, &name)?, state.region())))
        .await
}

pub(crate) async fn usages(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &USAGE_TABLES, |catalog| {
        let listed = catalog.namespaces().quotas().filter(|quota| options.matches_prefix(&quota.name));
        Ok(listed.map(|quota| usage_of(catalog, quota)).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn usage(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &USAGE_TABLES, |catalog| Ok(usage_of(catalog, find(catalog, &name)?))).await
}

/// Converts a quota. Its limit names this region, because clients compare that with their own specification.
fn to_spec(quota: &Quota, region: &str) -> nomad_api::QuotaSpec {
    let mut spec = nomad_api::QuotaSpec::from(quota);
    for limit in spec.limits.iter_mut().flatten() {
        limit.region = Some(region.to_owned());
    }
    spec
}

fn usage_of(catalog: &Catalog, quota: &Quota) -> nomad_api::QuotaUsage {
    nomad_api::QuotaUsage::of(quota, catalog.namespaces().quota_usage(&quota.name))
}

fn find<'a>(catalog: &'a Catalog, name: &str) -> Result<&'a Arc<Quota>, HttpError> {
    catalog.namespaces().quota(name).ok_or_else(|| HttpError::not_found("quota not found"))
}

pub(crate) async fn set(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    upsert(&state, &options, read_body(&body)?).await
}

pub(crate) async fn set_by_name(
    State(state): AppState,
    Path(name): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let mut request: nomad_api::QuotaSpec = read_body(&body)?;
    if request.name.get_or_insert_with(|| name.clone()) == &name {
        upsert(&state, &options, request).await
    } else {
        Err(HttpError::bad_request("Name does not match the name in the URL"))
    }
}

async fn upsert(state: &ServerState, options: &QueryOptions, request: nomad_api::QuotaSpec) -> ApiResult {
    check_region(state.region(), &request)?;
    let quota = Quota::try_from(request).map_err(|error| HttpError::bad_request(error.to_string()))?;
    change(state, options, QuotaChange::Set(quota)).await
}

/// Rejects limits for other regions, which store their own quotas.
fn check_region(local_region: &str, request: &nomad_api::QuotaSpec) -> Result<(), HttpError> {
    let mut regions = request.limits.iter().flatten().filter_map(|limit| limit.region.as_deref());
    match regions.find(|region| !is_local_region(local_region, region)) {
        None => Ok(()),
        Some(other) => Err(HttpError::bad_request(format!(
            "invalid Limits: region `{other}` is not the local region `{local_region}`; remove it and apply a \
             separate quota in that region"
        ))),
    }
}

pub(crate) async fn delete(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    change(&state, &options, QuotaChange::Delete { name }).await
}

async fn change(state: &ServerState, options: &QueryOptions, change: QuotaChange) -> ApiResult {
    let index = state.propose(Command::ChangeQuota(change).with_cas(cas(options)?)).await?.index;
    Ok(json_response(state, options, index, &Value::Null))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_must_be_for_the_local_region() {
        let mut spec = to_spec(&Quota::default(), "eu");
        assert_eq!(check_region("eu", &spec), Ok(()));
        let mut check = |region: Option<&str>| {
            spec.limits.iter_mut().flatten().for_each(|limit| limit.region = region.map(str::to_owned));
            check_region("eu", &spec)
        };
        assert_eq!([None, Some(""), Some("global")].map(&mut check), [Ok(()), Ok(()), Ok(())]);
        assert!(check(Some("us")).unwrap_err().text().contains("region `us` is not the local region `eu`"));
    }
}
