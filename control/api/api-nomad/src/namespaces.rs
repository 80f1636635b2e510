//! Namespaces under Nomad's routes.

use crate::errors::{invalid, prefixed, rejected};
use acl::Permission;
use api_core::operator::update_settings;
use api_core::request::AppState;
use api_core::request::body::{RequestBody, read_body};
use api_core::request::params::{QueryOptions, cas};
use api_core::response::{ApiResult, HttpError, blocking_query, empty_response};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use catalog::Catalog;
use cluster_state::{AllowDenyList, Command, Namespace, NamespaceChange, Refusal, Table, features};
use model::Job;
use model::job::DEFAULT_DISK_MB;
use server::ServerState;
use server::raft::ProposeError;
use std::sync::Arc;

/// Lists the namespaces in which the caller has any permission.
pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        let is_visible = |namespace: &Arc<Namespace>| {
            options.matches_prefix(&namespace.name) && options.may(access_to(&namespace.name))
        };
        let visible = catalog.namespaces().all().into_iter().filter(is_visible);
        Ok(visible.map(|namespace| to_namespace(&options, &namespace)).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    options.require(access_to(&name))?;
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        let found = catalog
            .namespaces()
            .get(&name)
            .ok_or_else(|| HttpError::not_found("Namespace not found; see `meshctl namespace list`"))?;
        Ok(to_namespace(&options, &found))
    })
    .await
}

fn to_namespace(options: &QueryOptions, namespace: &Namespace) -> nomad_api::Namespace {
    if options.compatibility_mode { nomad_api::Namespace::without_unset_blocks(namespace) } else { namespace.into() }
}

/// The default namespace is shown with the index 1 in compatibility mode, until it is first written.
fn namespace_cas(options: &QueryOptions) -> Result<Option<model::Index>, HttpError> {
    Ok(cas(options)?.map(|index| if options.compatibility_mode && index.0 == 1 { model::Index(0) } else { index }))
}

fn access_to(namespace: &str) -> Permission<'_> {
    Permission::NamespaceAccess { namespace }
}

pub(crate) async fn set(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    store(&state, &options, read_body(&body)?).await
}

pub(crate) async fn set_by_name(
    State(state): AppState,
    Path(name): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let mut request: nomad_api::Namespace = read_body(&body)?;
    if request.name.get_or_insert_with(|| name.clone()) != &name {
        return Err(HttpError::bad_request("Namespace name does not match request path; use the same name in both"));
    }
    store(&state, &options, request).await
}

async fn store(state: &ServerState, options: &QueryOptions, request: nomad_api::Namespace) -> ApiResult {
    let sets_hosts = request.hosts.is_some();
    let cas = namespace_cas(options)?;
    let name = request.name.clone().unwrap_or_default();
    if let Err(reason) = model::namespace::check_name(&name) {
        // Clients look for Nomad's words.
        return Err(invalid(options, format!("Invalid namespace {name:?}: invalid name {name:?}. It {reason}")));
    }
    let namespace = Namespace::try_from(request)
        .map_err(|error| invalid(options, format!("Invalid namespace {name:?}: {error}")))?;

    // Leaving the list out must not open all keys; `*` does that.
    let sets_keys = namespace.keys != AllowDenyList::default();

    // If the change is refused and the namespace's quota does not exist, say so in Nomad's words.
    let missing_quota = namespace
        .quota
        .as_ref()
        .filter(|quota| state.snapshot().namespaces().quotas().all(|known| known.name != **quota));
    let explain = |error: HttpError| match missing_quota {
        Some(quota) => {
            rejected(options, prefixed(&format!("namespace {name:?} using non-existent quota {quota:?}"), &error))
        }
        None => error,
    };

    if sets_keys && sets_hosts {
        return change(state, options, NamespaceChange::Set(Box::new(namespace.clone()))).await.map_err(explain);
    }

    // Nomad's clients do not know these fields and would reset them with every other change.
    let with_kept_lists = |catalog: &Catalog| {
        let existing =
            catalog.namespaces().get(&namespace.name).unwrap_or_else(|| Arc::new(unset_lists(options, &name)));
        let keys = if sets_keys { &namespace.keys } else { &existing.keys }.clone();
        let hosts = if sets_hosts { &namespace.hosts } else { &existing.hosts }.clone();
        let change = NamespaceChange::Set(Box::new(Namespace { keys, hosts, ..namespace.clone() }));
        Ok(Command::ChangeNamespace(change).with_cas(cas.or(Some(existing.modified_at_index))))
    };
    match update_settings(state, with_kept_lists, cas.is_none()).await.map_err(explain)? {
        (true, index) => Ok(empty_response(state, options, index)),
        (false, current) => {
            let name = namespace.name.clone();
            let expected = cas.unwrap_or_default();
            Err(ProposeError::Refused(Refusal::CasMismatch { name, expected, current }).into())
        }
    }
}

/// What a new namespace has unless its specification says more: its templates read only its own keys. Nomad knows no such
/// limit, so its replacement sets none.
fn unset_lists(options: &QueryOptions, name: &str) -> Namespace {
    let allowed = if options.compatibility_mode { Vec::new() } else { vec![format!("{name}/*")] };
    Namespace { keys: AllowDenyList { allowed, denied: Vec::new() }, ..Namespace::default() }
}

pub(crate) async fn delete(State(state): AppState, Path(name): Path<String>, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[]).await?;
    if options.compatibility_mode && catalog.namespaces().get(&name).is_none() {
        return Ok(empty_response(&state, &options, catalog.index()));
    }

    // The catalog decides whether the namespace can be deleted. The snapshot only selects Nomad's words for a refusal.
    let has_jobs = || catalog.jobs().iter().any(|job| job.id.namespace() == name && !catalog.is_job_finished(job));
    change(&state, &options, NamespaceChange::Delete { name: name.clone() }).await.map_err(|error| {
        let words = match error.status() {
            StatusCode::BAD_REQUEST if name == model::namespace::DEFAULT => {
                "can not delete default namespace".to_owned()
            }
            StatusCode::BAD_REQUEST if has_jobs() => {
                format!("namespace {name:?} has non-terminal jobs in regions: [{}]", state.region())
            }
            StatusCode::BAD_REQUEST => return rejected(&options, error),
            _ => return error,
        };
        rejected(&options, prefixed(&words, &error))
    })
}

async fn change(state: &ServerState, options: &QueryOptions, change: NamespaceChange) -> ApiResult {
    let index = state.propose(Command::ChangeNamespace(change).with_cas(namespace_cas(options)?)).await?.index;
    Ok(empty_response(state, options, index))
}

/// Sets the fields of a job that its namespace and the cluster's feature level determine.
pub(crate) fn apply_defaults(catalog: &Catalog, options: &QueryOptions, job: &mut Job) {
    let provider =
        if options.compatibility_mode { model::ServiceProvider::Consul } else { model::ServiceProvider::Nomad };
    features::adapt_job(job, provider);

    for group in job.groups.iter_mut().filter(|group| group.disk_mb == DEFAULT_DISK_MB) {
        group.disk_explicit = Some(group.sets_disk_size());
    }

    if job.node_pool.is_empty() {
        let namespace = catalog.namespaces().get(job.id.namespace());
        job.node_pool = namespace.map_or("default".to_owned(), |namespace| namespace.default_pool().to_owned());
    }
}
