//! Consul's interface to the service mesh, apart from intentions and config entries.

pub(crate) mod authorize;
pub(crate) mod ca;
pub(crate) mod gateways;

use api_core::request::params::QueryOptions;
use api_core::response::HttpError;
use catalog::Catalog;
use server::auth::leaf;

/// The key of the service that the caller means by a name, if it may act as that service.
fn own_service(catalog: &Catalog, options: &QueryOptions, name: &str) -> Result<String, HttpError> {
    let key = leaf::service_key(catalog, &options.caller, name);
    if leaf::may_act_as(catalog, &options.caller, &key) {
        return Ok(key);
    }
    Err(HttpError::forbidden(format!(
        "Permission denied: acting as service `{key}` requires a token with `service:write` for it, or the \
         CONSUL_HTTP_TOKEN of a task whose service has this name and `connect {{ native = true }}`"
    )))
}
