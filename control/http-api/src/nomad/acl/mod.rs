//! ACL tokens, policies and roles.

pub(crate) mod one_time;
pub(crate) mod policies;
pub(crate) mod roles;
pub(crate) mod tokens;

use crate::request::denial::permission_denied;
use crate::request::params::QueryOptions;
use crate::response::HttpError;
use acl::{Kind, Permission, Verb};
use model::acl::TaskScope;
use nomad_api::replies;
use server::auth::acl::Principal;

const ACL_READ: Permission<'_> = Permission::Resource { kind: Kind::Acl, name: "", verb: Verb::Read };

fn require_token(options: &QueryOptions) -> Result<(), HttpError> {
    match options.caller.principal {
        Principal::Anonymous => Err(permission_denied(&options.caller, "'acl:read'")),
        _ => Ok(()),
    }
}

fn to_job_acl(scope: &TaskScope) -> replies::JobAcl {
    let TaskScope { namespace, job, group, task } = scope.clone();
    replies::JobAcl { namespace, job_id: job, group, task }
}
