//! A variable's earlier versions: listing them, reading one, and writing it again.
//!
//! A value is often replaced because too many could read it. So the items of earlier versions are only for those who
//! may both read and write the variable.

use super::{put_items, respond_with_current};
use acl::{Permission, Verb};
use api_core::request::AppState;
use api_core::request::identifiers::Name;
use api_core::request::params::{QueryOptions, cas, number};
use api_core::response::{ApiResult, HttpError, blocking_query};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::store::variable_history::VariableVersion;
use cluster_state::{Table, Variable};
use nomad_api::replies;
use server::ServerState;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) async fn list(State(state): AppState, Path(path): Path<Name>, options: QueryOptions) -> ApiResult {
    let only = number(&options, "version")?;
    if only.is_some() {
        require_read_and_write(&options, &path)?;
    }
    blocking_query(&state, &options, &[Table::Variables], |catalog| {
        let variable = find(catalog, &options, &path)?;
        let Some(number) = only else {
            return Ok(variable.versions().map(|version| to_version(&version, None)).collect::<Vec<_>>());
        };
        let version = find_version(variable, number)?;
        Ok(vec![to_version(&version, Some(items_of(&state, variable, &version)?))])
    })
    .await
}

/// Writes the items of an earlier version as a new one.
pub(crate) async fn revert(State(state): AppState, Path(path): Path<Name>, options: QueryOptions) -> ApiResult {
    require_read_and_write(&options, &path)?;
    let missing = || HttpError::bad_request("missing ?version; see `meshctl var history`");
    let number = number(&options, "version")?.ok_or_else(missing)?;
    state.read_barrier().await?;
    let variable = Arc::clone(find(&state.snapshot(), &options, &path)?);
    let version = find_version(&variable, number)?;
    let items = items_of(&state, &variable, &version)?;

    // Without a condition, a variable that has just been purged would come back.
    let cas = cas(&options)?.unwrap_or(variable.modified_at_index);
    match put_items(&state, &options, &path, &items, Some(cas), None).await? {
        Some(conflict) => Ok(conflict),
        None => respond_with_current(&state, &options, &path),
    }
}

fn require_read_and_write(options: &QueryOptions, path: &str) -> Result<(), HttpError> {
    let namespace = options.namespace();
    options.require(Permission::Variable { namespace, path, verb: Verb::Read })?;
    options.require(Permission::Variable { namespace, path, verb: Verb::Write })
}

fn find<'a>(catalog: &'a Catalog, options: &QueryOptions, path: &Name) -> Result<&'a Arc<Variable>, HttpError> {
    options.find_variable(catalog, path).ok_or_else(|| HttpError::not_found("variable not found"))
}

fn find_version(variable: &Variable, number: u64) -> Result<Arc<VariableVersion>, HttpError> {
    let missing =
        || HttpError::not_found(format!("version {number} of the variable is not kept; see `meshctl var history`"));
    variable.versions().find(|version| version.version == number).ok_or_else(missing)
}

fn items_of(
    state: &ServerState,
    variable: &Variable,
    version: &VariableVersion,
) -> Result<BTreeMap<String, String>, HttpError> {
    let earlier = Variable { sealed: version.sealed.clone(), ..variable.clone() };
    server::auth::variables::open(state.seal(), &earlier).map_err(|error| HttpError::internal(error.to_string()))
}

fn to_version(version: &VariableVersion, items: Option<BTreeMap<String, String>>) -> replies::VariableVersion {
    replies::VariableVersion {
        version: version.version,
        modify_time: version.written_at.0,
        modified_by: version.author.as_deref().map(Into::into),
        items,
    }
}
